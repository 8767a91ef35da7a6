//! Requests and output in cases that a development server does not produce.

use super::*;

const DENIED: &str = r#"{"errors":["1 error occurred:\n\t* permission denied\n\n"]}"#;

#[test]
fn kv_patch_falls_back_to_read_and_write() {
    let server = Server::with_responses(&[
        ("GET", "/v1/sys/internal/ui/mounts/secret/a", 200, V2),
        ("PATCH", "/v1/secret/data/a", 403, DENIED),
        ("GET", "/v1/secret/data/a", 200, READ),
        ("PUT", "/v1/secret/data/a", 200, WRITTEN),
    ]);
    let patch = run_line(&server, "kv patch secret/a user=u");
    assert_eq!(patch.code, 0, "{}", patch.err);
    assert!(patch.err.starts_with("Data was written to secret/data/a but we recommend"), "{}", patch.err);
    assert_eq!(
        server.requests()[1..],
        [
            r#"PATCH /v1/secret/data/a {"data":{"user":"u"},"options":{}}"#,
            "GET /v1/secret/data/a",
            r#"PUT /v1/secret/data/a {"data":{"password":"s3cr3t","user":"u"},"options":{"cas":1}}"#
        ]
    );
    // An explicit method has no fallback.
    let patch = run_line(&server, "kv patch -method=patch secret/a user=u");
    assert_eq!((patch.code, server.requests().len()), (2, 2));
    let removed = run_line(&server, "kv patch -method=rw -remove-data=password secret/a user=u");
    assert_eq!(removed.code, 0);
    let body = r#"PUT /v1/secret/data/a {"data":{"user":"u"},"options":{"cas":1}}"#;
    assert_eq!(server.requests().last().unwrap(), body);
}

#[test]
fn permanent_deletion_asks_for_confirmation() {
    let server = Server::with_responses(&[
        ("DELETE", "/v1/sys/mounts/kv?force=true", 204, ""),
        ("PUT", "/v1/sys/storage/raft/remove-peer", 204, ""),
    ]);
    let run_with_input = |line: &str, input: &str| {
        let args: Vec<String> = line.split(' ').map(str::to_owned).collect();
        let (mut out, mut err) = (Vec::new(), Vec::new());
        let mut ui = Ui::new(input.as_bytes(), &mut out, &mut err).on_terminal();
        let code = run(&args, &environment_of(&server), &mut ui);
        drop(ui);
        (code, String::from_utf8(out).unwrap() + &String::from_utf8(err).unwrap())
    };
    for command in ["keystead secrets disable -force kv", "keystead operator raft remove-peer n2"] {
        let (code, printed) = run_with_input(command, "perhaps\nno\n");
        assert!(code == 1 && printed.contains("Please type \"yes\" or \"no\""), "{printed}");
        assert!(printed.ends_with("Nothing was changed.\n"), "{printed}");
        assert!(server.requests().iter().all(|request| request.starts_with("GET")), "{command}");
        assert_eq!(run_with_input(command, "yes\n").0, 0);
        assert!(!server.requests().is_empty());
    }
    // Without a terminal, there is no question.
    assert_eq!(run_line(&server, "secrets disable -force kv").code, 0);
    assert_eq!(run_with_input("keystead secrets disable -force -yes kv", "").0, 0);
}

#[test]
fn typing_errors_get_a_suggestion() {
    let server = Server::with_responses(&[]);
    for (command, code, text) in [
        ("staus", 127, "unknown command \"staus\"; did you mean \"status\"?\n"),
        ("kv putt", 1, "unknown command \"kv putt\"; did you mean \"kv put\"?\n"),
        ("status -adress=x", 1, "flag provided but not defined: -adress; did you mean \"-address\"?\n"),
        ("status -format=jsno", 1, "Invalid output format: jsno; did you mean \"json\"?\n"),
    ] {
        let outcome = run_line(&server, command);
        assert_eq!(outcome.code, code, "{command}");
        assert!(outcome.err.ends_with(text), "{}", outcome.err);
    }
    let unreachable = keystead(&Environment::default().with("HOME", "/proc/none"), "", &["status"]);
    assert!(unreachable.err.contains("VAULT_ADDR is not set"), "{}", unreachable.err);
}

#[test]
fn fail_if_not_fulfilled_checks_the_ttl() {
    let server = Server::with_responses(&[(
        "PUT",
        "/v1/auth/token/renew-self",
        200,
        r#"{"auth":{"client_token":"t","lease_duration":60}}"#,
    )]);
    assert_eq!(run_line(&server, "token renew -increment=2m -fail-if-not-fulfilled").code, 1);
    assert_eq!(run_line(&server, "token renew -increment=1m -fail-if-not-fulfilled").code, 0);
    assert_eq!(run_line(&server, "token renew -increment=2m").code, 0);
}

#[test]
fn kv_metadata_sends_only_given_fields() {
    let server = Server::with_responses(&[
        ("GET", "/v1/sys/internal/ui/mounts/secret/a", 200, V2),
        ("PUT", "/v1/secret/metadata/a", 204, ""),
        ("PATCH", "/v1/secret/metadata/a", 204, ""),
    ]);
    for (command, request) in [
        ("kv metadata put secret/a", "PUT /v1/secret/metadata/a {}"),
        (
            "kv metadata put -max-versions=0 -cas-required -delete-version-after=90 secret/a",
            r#"PUT /v1/secret/metadata/a {"cas_required":true,"delete_version_after":"1m30s","max_versions":0}"#,
        ),
        ("kv metadata patch secret/a", r#"PATCH /v1/secret/metadata/a {"custom_metadata":{}}"#),
        (
            "kv metadata patch -cas-required=false -custom-metadata=a=b -remove-custom-metadata=c secret/a",
            r#"PATCH /v1/secret/metadata/a {"cas_required":false,"custom_metadata":{"a":"b","c":null}}"#,
        ),
    ] {
        let outcome = run_line(&server, command);
        assert_eq!(
            (outcome.code, outcome.out.as_str()),
            (0, "Success! Data written to: secret/metadata/a\n")
        );
        assert_eq!(server.requests().last().unwrap(), request);
    }
}

#[test]
fn tune_and_move_send_the_requests_of_vault() {
    let server = Server::with_responses(&[
        ("POST", "/v1/sys/mounts/kv1/tune", 204, ""),
        ("POST", "/v1/sys/mounts/x", 204, ""),
        ("POST", "/v1/sys/remount", 200, r#"{"data":{"migration_id":"m-1"}}"#),
        ("GET", "/v1/sys/remount/status/m-1", 200, r#"{"data":{"migration_info":{"status":"failure"}}}"#),
    ]);
    let tune = run_line(&server, "secrets tune kv1/");
    assert_eq!((tune.code, tune.out.as_str()), (0, "Success! Tuned the secrets engine at: kv1/\n"));
    run_line(&server, "secrets tune -default-lease-ttl=1h -version=2 -allowed-response-headers=A,B kv1");
    run_line(&server, "kv enable-versioning kv1");
    assert_eq!(
        server.requests(),
        [
            r#"POST /v1/sys/mounts/kv1/tune {"default_lease_ttl":"","max_lease_ttl":"","options":null}"#.to_owned(),
            "POST /v1/sys/mounts/kv1/tune {\"allowed_response_headers\":[\"A\",\"B\"],\"default_lease_ttl\":\"1h0m0s\",\
             \"max_lease_ttl\":\"\",\"options\":{\"version\":\"2\"}}"
                .to_owned(),
            r#"POST /v1/sys/mounts/kv1/tune {"default_lease_ttl":"","max_lease_ttl":"","options":{"version":"2"}}"#
                .to_owned(),
        ]
    );
    run_line(&server, "auth enable -plugin-name=mine plugin");
    let enabled = server.requests().remove(0);
    assert!(
        enabled.starts_with("POST /v1/sys/auth/mine") && enabled.contains(r#""type":"mine""#),
        "{enabled}"
    );
    run_line(&server, "secrets enable -path=x -plugin-name=mine -listing-visibility=hidden plugin");
    let enabled = server.requests().remove(0);
    assert!(
        enabled.contains(r#""type":"mine""#) && enabled.contains(r#""listing_visibility":"hidden""#),
        "{enabled}"
    );

    let moved = run_line(&server, "secrets move kv1 kv2");
    assert_eq!(
        (moved.code, server.requests().remove(0)),
        (2, r#"POST /v1/sys/remount {"from":"kv1/","to":"kv2/"}"#.to_owned())
    );
    assert_eq!(moved.out, "Started moving secrets engine kv1/ to kv2/, with migration ID m-1\n");
    assert!(moved.err.starts_with("Failure! Error encountered moving secrets engine kv1/ to kv2/"));

    let server = Server::with_responses(&[
        ("POST", "/v1/sys/remount", 200, r#"{"data":{"migration_id":"m-2"}}"#),
        ("GET", "/v1/sys/remount/status/m-2", 403, r#"{"errors":["permission denied"]}"#),
    ]);
    let moved = run_line(&server, "auth move people staff");
    assert!(moved.code == 0 && moved.err.ends_with("it was revoked: log in at staff/\n"), "{}", moved.err);
    assert_eq!(run_line(&server, "secrets move people staff").code, 2);
}

const LIST: &str = r#"{"request_id":"r","data":{"keys":["a","b/"]}}"#;

#[test]
fn unwrap_prints_like_the_original_command() {
    let server = Server::with_responses(&[("PUT", "/v1/sys/wrapping/unwrap", 200, READ)]);
    let environment = environment_of(&server).with("VAULT_TOKEN", "s.own").with("VAULT_WRAP_TTL", "5m");
    let unwrap = |args: &[&str]| keystead(&environment, "", &[&["unwrap"], args].concat());
    assert!(unwrap(&["s.wrap"]).out.starts_with("Key         Value\n"));
    assert_eq!(unwrap(&["-field=data", "s.own"]).out, "map[password:s3cr3t]");
    assert_eq!(unwrap(&[]).code, 0);
    let anonymous = environment_of(&server);
    assert_eq!(keystead(&anonymous, "", &["unwrap", "s.wrap"]).code, 0);
    assert_eq!(
        server.requests(),
        [
            r#"[s.own] PUT /v1/sys/wrapping/unwrap {"token":"s.wrap"}"#,
            "[s.own] PUT /v1/sys/wrapping/unwrap",
            "[s.own] PUT /v1/sys/wrapping/unwrap",
            "[s.wrap] PUT /v1/sys/wrapping/unwrap"
        ]
    );
    let server = Server::with_responses(&[("PUT", "/v1/sys/wrapping/unwrap", 200, LIST)]);
    assert_eq!(run_line(&server, "unwrap t").out, "Keys\n----\na\nb/\n");
    let server = Server::with_responses(&[(
        "PUT",
        "/v1/sys/wrapping/unwrap",
        400,
        r#"{"errors":["wrapping token is not valid or does not exist"]}"#,
    )]);
    let twice = run_line(&server, "unwrap t");
    assert_eq!(twice.code, 2);
    assert!(twice.err.starts_with("Error unwrapping: Error making API request."), "{}", twice.err);
}

#[test]
fn help_version_history_and_members_are_printed() {
    let server = Server::with_responses(&[
        (
            "GET",
            "/v1/secret?help=1",
            200,
            r#"{"help":"About it.","openapi":{"openapi":"3.0.2"},"see_also":null}"#,
        ),
        (
            "GET",
            "/v1/sys/version-history?list=true",
            200,
            r#"{"data":{"keys":["1.16.3"],"key_info":{"1.16.3":{"timestamp_installed":"2026-11-22T10:00:00Z"}}}}"#,
        ),
        ("GET", "/v1/sys/ha-status", 200, r#"{"data":{"nodes":[{"hostname":"a","active_node":true}]}}"#),
    ]);
    assert_eq!(run_line(&server, "path-help secret/").out, "About it.\n");
    assert_eq!(run_line(&server, "path-help -format=json secret").out, "{\"openapi\":\"3.0.2\"}\n");
    let none = run_line(&server, "path-help none");
    assert_eq!(none.code, 2);
    let listed = run_line(&server, "list -detailed sys/version-history");
    let expected =
        "Keys      timestamp_installed\n----      -------------------\n1.16.3    2026-11-22T10:00:00Z\n";
    assert_eq!(listed.out, expected);
    let history = run_line(&server, "version-history");
    assert!(history.out.ends_with("\n1.16.3   2026-11-22T10:00:00Z  n/a\n"), "{}", history.out);
    assert!(history.err.contains("Note:\nUse of this command"), "{}", history.err);
    let members: serde_json::Value =
        serde_json::from_str(&run_line(&server, "operator members -format=json").out).unwrap();
    assert_eq!(
        (&members["Nodes"][0]["hostname"], &members["Nodes"][0]["last_echo"]),
        (&"a".into(), &().into())
    );
}

#[test]
fn next_address_is_used_if_one_does_not_answer() {
    let server = Server::with_responses(&[("GET", "/v1/kv1/a", 200, r#"{"data":{"x":"1"}}"#)]);
    let list = format!("http://127.0.0.1:1, {}", server.address);
    let read = keystead(&Environment::default().with("VAULT_ADDR", list), "", &["read", "-field=x", "kv1/a"]);
    assert_eq!((read.code, read.out.as_str()), (0, "1"), "{}", read.err);
}

#[test]
fn status_prints_server_warnings_to_stderr() {
    let server = Server::with_responses(&[
        (
            "GET",
            "/v1/sys/seal-status",
            200,
            r#"{"type":"shamir","initialized":true,"sealed":false,"t":1,"n":1,"warnings":["the certificate runs out"]}"#,
        ),
        ("GET", "/v1/sys/leader", 200, r#"{"ha_enabled":true,"is_self":true}"#),
    ]);
    for command in ["status", "status -format=json"] {
        let status = run_line(&server, command);
        assert_eq!(status.code, 0);
        assert!(!status.out.contains("warnings") && !status.out.contains("runs out"), "{}", status.out);
        assert_eq!(
            status.err,
            "WARNING! The following warnings were returned from Vault:\n\n  * the certificate runs out\n\n"
        );
    }
}

#[test]
fn only_reads_are_retried() {
    let server = Server::with_responses(&[
        ("GET", "/v1/kv1/a", 503, r#"{"errors":["Vault is sealed"]}"#),
        ("GET", "/v1/kv1/b", 403, DENIED),
        ("PUT", "/v1/kv1/a", 503, r#"{"errors":["Vault is sealed"]}"#),
    ]);
    let retrying = environment_of(&server).with("VAULT_MAX_RETRIES", "1");
    for (environment, args, sent) in [
        (&environment_of(&server), ["read", "kv1/a"].as_slice(), 1),
        (&retrying, &["read", "kv1/a"], 2),
        (&retrying, &["read", "kv1/b"], 1),
        (&retrying, &["write", "kv1/a", "x=1"], 1),
    ] {
        assert_eq!(keystead(environment, "", args).code, 2);
        assert_eq!(server.requests().len(), sent, "{args:?}");
    }
    let wrong = keystead(&environment_of(&server).with("VAULT_MAX_RETRIES", "x"), "", &["read", "kv1/a"]);
    assert_eq!((wrong.code, server.requests().len()), (1, 0));
}
