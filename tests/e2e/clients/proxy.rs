//! The command line uses proxies as HashiCorp's `vault` does.

use std::{
    io::{BufRead, BufReader, Read as _, Write as _},
    net::{TcpListener, TcpStream},
    path::Path,
    process::Command,
    sync::mpsc,
};

use crate::common;

/// Address of a server that exists only behind the proxy.
const REMOTE: &str = "vault.example:8200";

/// Environment variables, and the request line that arrives at the local port.
type Case = (&'static [(&'static str, &'static str)], Option<&'static str>);

/// `{port}` is a proxy, and a server too.
const CASES: &[Case] = &[
    (
        &[("VAULT_ADDR", "http://{remote}"), ("HTTP_PROXY", "http://{port}")],
        Some("GET http://{remote}{path}"),
    ),
    (&[("VAULT_ADDR", "http://{remote}"), ("http_proxy", "{port}")], Some("GET http://{remote}{path}")),
    (&[("VAULT_ADDR", "http://{remote}"), ("HTTPS_PROXY", "http://{port}")], None),
    (&[("VAULT_ADDR", "https://{remote}"), ("HTTPS_PROXY", "http://{port}")], Some("CONNECT {remote}")),
    (
        &[
            ("VAULT_ADDR", "http://{remote}"),
            ("HTTP_PROXY", "http://{port}"),
            ("NO_PROXY", "a,.example:8200"),
        ],
        None,
    ),
    (&[("VAULT_ADDR", "http://{port}"), ("HTTP_PROXY", "http://127.0.0.1:1")], Some("GET {path}")),
    (&[("VAULT_ADDR", "http://{port}"), ("VAULT_PROXY_ADDR", "http://127.0.0.1:1")], None),
    (
        &[("VAULT_ADDR", "http://{remote}"), ("VAULT_HTTP_PROXY", "http://{port}"), ("NO_PROXY", "*")],
        Some("GET http://{remote}{path}"),
    ),
    (
        &[
            ("VAULT_ADDR", "https://{remote}"),
            ("VAULT_PROXY_ADDR", "http://u:p%40@{port}"),
            ("VAULT_HTTP_PROXY", "http://127.0.0.1:1"),
        ],
        Some("CONNECT {remote} Basic dTpwQA=="),
    ),
    (
        &[("VAULT_ADDR", "http://{remote}"), ("VAULT_PROXY_ADDR", "http://u:p@{port}")],
        Some("GET http://{remote}{path} Basic dTpw"),
    ),
    (&[("VAULT_ADDR", "http://{remote}"), ("HTTP_PROXY", "socks5://{port}")], Some("SOCKS 5")),
];

#[test]
fn proxies_are_used_as_by_vault() {
    assert_cases(Path::new(common::BINARY));
}

#[test]
#[ignore = "tests/run --all: needs HashiCorp Vault"]
fn vault_uses_proxies_as_the_cases_say() {
    assert_cases(&common::vault_program());
}

fn assert_cases(program: &Path) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().to_string();
    let (report, requests) = mpsc::channel();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            report.send(refuse(stream.unwrap())).unwrap();
        }
    });
    let fill = |text: &str| {
        text.replace("{port}", &port).replace("{remote}", REMOTE).replace("{path}", "/v1/sys/seal-status")
    };
    // `vault` creates a cache directory there.
    let home = tempfile::tempdir().unwrap();
    for (variables, expected) in CASES {
        let output = Command::new(program)
            .arg("status")
            .env_clear()
            .env("HOME", home.path())
            .env("VAULT_MAX_RETRIES", "0")
            .envs(variables.iter().map(|(name, value)| (name, fill(value))))
            .output()
            .unwrap();
        let printed = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success(), "{}", program.display());
        let received = requests.try_iter().next();
        assert_eq!(received, expected.map(fill), "{} {variables:?}\n{printed}", program.display());
    }
}

/// Answers a request with an error. Returns method, target and credentials for the proxy.
fn refuse(stream: TcpStream) -> String {
    let mut reader = BufReader::new(stream);
    if reader.fill_buf().unwrap().first() == Some(&5) {
        return "SOCKS 5".to_owned();
    }
    let head: Vec<_> =
        reader.by_ref().lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
    let authorization = head.iter().find_map(|line| line.strip_prefix("Proxy-Authorization: "));
    let authorization =
        authorization.or(head.iter().find_map(|line| line.strip_prefix("proxy-authorization: ")));
    reader
        .get_mut()
        .write_all(b"HTTP/1.1 403 Forbidden\r\ncontent-length: 0\r\nconnection: close\r\n\r\n")
        .unwrap();
    let request = head[0].trim_end_matches(" HTTP/1.1");
    authorization.map_or(request.to_owned(), |value| format!("{request} {value}"))
}
