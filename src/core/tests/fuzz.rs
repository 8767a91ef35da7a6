//! Fuzz targets for what clients and peers send: paths, queries, bodies, forwarded requests and
//! their answers.

use std::panic::AssertUnwindSafe;

use keystead_fuzz::{Bounds, check};
use serde_json::{Map, Value};

use crate::{
    barrier::{Barrier, Keyring, VaultId},
    logical::{
        MAX_PATH_BYTES, MAX_PATH_SEGMENTS, MAX_SEGMENT_BYTES, Operation, Request, RequestPath, Response,
        ResponseBody,
        json::{self, JsonError},
        map_to_text, parse_body, parse_query,
        record::Record,
        text_to_map,
    },
    policy::{Acl, AclRequest, Policy},
    secret::SecretString,
    token::{self, TokenRecord},
};

/// Paths are copied a few times.
const PATH_BOUNDS: Bounds = Bounds { base_bytes: 64 << 10, bytes_per_byte: 16 };
/// A parsed JSON value takes about a hundred bytes, and the shortest has two bytes of text. The
/// limit of a record, which only peers can reach, is 34 MiB.
const BODY_BOUNDS: Bounds = Bounds { base_bytes: 36 << 20, bytes_per_byte: 256 };

#[test]
fn fuzz_request_path() {
    let samples = [
        "secret/data/app/db",
        "secret%2Fdata/a%20b/%C3%A9",
        "sys/mounts/kv/tune",
        "a%252e%252e/..b/.../%2e.%2E/c/",
        "a/%2e%2e/b/./c//d",
        "x%00y%0a%7f%c2%80%ff%zz%",
    ];
    check!(samples.map(|text| text.as_bytes().to_vec()).to_vec(), PATH_BOUNDS, |input: &[u8]| {
        let Ok(encoded) = std::str::from_utf8(input) else { return };
        // Text without a percent sign is the same before and after decoding.
        let plain = RequestPath::from_decoded(encoded.to_owned());
        let Ok(path) = RequestPath::from_encoded(encoded) else {
            assert!(encoded.contains('%') || plain.is_err());
            return;
        };
        let text = path.as_str();
        if !encoded.contains('%') {
            assert!(plain.as_ref() == Ok(&path));
        }
        assert!(text.len() <= MAX_PATH_BYTES && !text.chars().any(char::is_control));
        let body = text.strip_suffix('/').unwrap_or(text);
        let segments: Vec<&str> = if text.is_empty() { Vec::new() } else { body.split('/').collect() };
        assert!(segments.len() <= MAX_PATH_SEGMENTS);
        for segment in &segments {
            assert!(!matches!(*segment, "" | "." | "..") && segment.len() <= MAX_SEGMENT_BYTES);
        }
        assert!(path.segments().eq(segments), "the engines see the segments that were checked");
        // The path survives another encoding, and a decoded path is not decoded again.
        let all: String = text.bytes().map(|byte| format!("%{byte:02X}")).collect();
        if all.len() <= 3 * MAX_PATH_BYTES {
            assert!(RequestPath::from_encoded(&all).as_ref() == Ok(&path));
        }
        assert!(RequestPath::from_encoded(&text.replace('%', "%25")).as_ref() == Ok(&path));
        assert!(RequestPath::from_decoded(text.to_owned()).as_ref() == Ok(&path));
        let folder = path.clone().into_folder();
        assert!(folder.is_folder() || text.is_empty());
        assert!(folder.clone().into_folder() == folder);
    });
}

#[test]
fn fuzz_policies() {
    let samples = [
        "path \"secret/data/*\" { capabilities = [\"read\", \"list\"] }\npath \"a/+/b\" { policy = \"write\" }",
        "path \"x\" { allowed_parameters = { \"a\" = [\"x*\", 5] \"*\" = [] } min_wrapping_ttl = \"1m\" }",
        r#"{"path": [{"s/{{identity.entity.id}}": [{"capabilities": ["deny"]}]}]}"#,
    ];
    let samples = samples.map(|text| text.as_bytes().to_vec()).to_vec();
    check!(samples, BODY_BOUNDS, |input: &[u8]| {
        let Ok(text) = std::str::from_utf8(input) else { return };
        let Ok(policy) = Policy::parse("p", text) else { return };
        // No path has more capabilities than the union of all rules.
        let gives = |name: &str| policy.rules.iter().any(|rule| rule.capabilities.names().contains(&name));
        let (read, sudo) = (gives("read"), gives("sudo"));
        // Every check looks at all rules with a `+`, so only some paths are checked.
        let paths: Vec<String> = policy.rules.iter().take(64).map(|rule| rule.path.clone()).collect();
        let acl = Acl::new(&[std::sync::Arc::new(policy)], |_| Some("e-1".to_owned()));
        let data = Map::new();
        for path in paths.iter().map(String::as_str).chain(["secret/data/a", "a/b/b", ""]) {
            let Ok(path) = RequestPath::from_decoded(path.to_owned()) else { continue };
            let judged = acl.authorize(&AclRequest {
                operation: Operation::Read,
                creates: false,
                path: &path,
                data: &data,
                wrap_ttl_s: None,
            });
            assert!(!judged.allowed() || read);
            assert!(!judged.sudo || sudo);
        }
    });
}

#[test]
fn fuzz_tokens() {
    let barrier = AssertUnwindSafe(Barrier::new(VaultId([7; 16]), Keyring::generate(1_000)));
    let record = TokenRecord::root(5);
    let token = token::seal_batch(&record, &barrier, 4).expect("seals");
    let samples = vec![
        tagged(0, token.expose()),
        tagged(0, "hvb.AAAA"),
        tagged(1, record.to_bytes(4).expect("encodes")),
    ];
    check!(samples, BODY_BOUNDS, |input: &[u8]| {
        let Some((tag, bytes)) = input.split_first() else { return };
        if tag % 2 == 1 {
            let Ok(read) = TokenRecord::from_bytes(bytes) else { return };
            assert_eq!(TokenRecord::from_bytes(&read.to_bytes(4).expect("encodes")), Ok(read));
            return;
        }
        let Ok(text) = std::str::from_utf8(bytes) else { return };
        let barrier: &AssertUnwindSafe<Barrier> = &barrier;
        let opened = token::open_batch(&SecretString::new(text.to_owned()), barrier);
        // Only the holder of the key can create a token, and base64 has one spelling for it.
        assert!(opened.is_none() || token.ct_eq(text));
    });
}

fn tagged(tag: u8, bytes: impl AsRef<[u8]>) -> Vec<u8> {
    [&[tag], bytes.as_ref()].concat()
}

fn request() -> Request {
    let path = RequestPath::from_encoded("secret/data/a%25").expect("valid");
    let mut request = Request::new(Operation::Update, path);
    request.data = text_to_map(r#"{"data":{"n":2.50,"s":"x"}}"#).expect("valid");
    request.token = Some(SecretString::new("hvs.token".to_owned()));
    request.client_address = "127.0.0.1:5".to_owned();
    request.client_certificates = Some(vec![0x30, 0x82]);
    request
}

fn answer() -> Response {
    let data = text_to_map(r#"{"a":[1,{"b":null}]}"#).expect("valid");
    let answer = ResponseBody::data_and_top_level(data).with_warnings(vec!["careful".to_owned()]);
    Response { id: request().id, result: Ok(answer) }
}

#[test]
fn fuzz_request_body() {
    let document = r#" {"data":{"a":"x\n\u00e9\ud83d\ude00","n":-12.5e+3,"l":[true,false,null,{}]},"options":{"cas":0}} "#;
    let samples = vec![
        tagged(0, document),
        tagged(0, r#"{"$serde_json::private::Number":"7","a":1,"a":2}"#),
        tagged(0, "[".repeat(400) + &"]".repeat(400)),
        tagged(1, "a=1&b=x+y%26&a=3&c"),
        tagged(2, "version=2&a=1&a=2&list=true&f%C3%A9"),
        tagged(3, request().encode(4).expect("encodes")),
        tagged(4, answer().encode(4).expect("encodes")),
    ];
    check!(samples, BODY_BOUNDS, |input: &[u8]| {
        let Some((tag, bytes)) = input.split_first() else { return };
        match tag % 5 {
            0 => read_json(bytes),
            1 => {
                read_fields(parse_body(Some("application/x-www-form-urlencoded"), bytes, &mut |_| true).ok())
            }
            2 => read_fields(std::str::from_utf8(bytes).ok().and_then(|text| parse_query(text).ok())),
            3 => {
                let Ok(request) = Request::decode(bytes) else { return };
                let again = Request::decode(&request.encode(4).expect("encodes")).expect("our own");
                assert_eq!((again.id, &again.data), (request.id, &request.data));
                assert!(again.path == request.path);
            }
            _ => {
                let Ok(response) = Response::decode(bytes) else { return };
                let again = Response::decode(&response.encode(4).expect("encodes"));
                assert_eq!(again, Ok(response));
            }
        }
    });
}

/// Checks that fields stay the same when they are encoded and decoded, as on the way to the leader.
fn read_fields(fields: Option<Map<String, Value>>) {
    if let Some(fields) = fields {
        assert_eq!(text_to_map(&map_to_text(&fields)), Ok(fields));
    }
}

fn read_json(bytes: &[u8]) {
    let ours = json::parse(bytes);
    match &ours {
        Ok(value) => {
            let text = serde_json::to_string(value).expect("a tree becomes text");
            assert_eq!(json::parse_trusted(text.as_bytes()).as_ref(), Ok(value));
        }
        Err(error) => {
            let shown = error.to_string();
            assert!(shown.len() < 60 && !shown.contains(['"', '\'']), "{shown}");
        }
    }
    assert_eq!(
        parse_body(None, bytes, &mut |_| true).is_ok(),
        bytes.iter().all(u8::is_ascii_whitespace) || is_fields(&ours)
    );
    // `serde_json` must agree with our parser, except where ours differs on purpose.
    let marker = b"$serde_json::private::";
    if bytes.windows(marker.len()).any(|window| window == marker) {
        return;
    }
    if let Ok(theirs) = serde_json::from_slice::<Value>(bytes) {
        match ours {
            Ok(ours) => assert_eq!(ours, theirs),
            Err(error) => {
                use JsonError::{DuplicateKey, NumberTooLong, TooManyValues};
                assert!(matches!(error, TooManyValues | NumberTooLong | DuplicateKey), "{error}");
            }
        }
    }
}

fn is_fields(parsed: &Result<Value, JsonError>) -> bool {
    matches!(parsed, Ok(Value::Object(_) | Value::Null))
}
