use super::{Data, Template};

fn render(text: &str) -> Result<String, String> {
    let fields = &[("Name", "Web-App"), ("Empty", "")];
    Template::parse(text)?.render(&Data { type_name: "Test", fields, now_ms: 1_798_380_171_405 })
}

const EXAMPLES: &[(&str, &str)] = &[
    (r#"{{ printf "v-%s-%s" (.Name | truncate 3) (unix_time) | truncate 10 }}"#, "v-Web-1798"),
    (r#"{{.Name | replace "-" `_` | uppercase}}{{lowercase $.Name}}"#, "WEB_APPweb-app"),
    (r#"{{"abcdefghijklmnop"|truncate_sha256 10}} {{base64 "a?>"}}"#, "ab936d7cdc YT8+"),
    ("{{sha256 .Empty | truncate 4}} {{unix_time_millis}}", "e3b0 1798380171405"),
    ("{{print (random 20 | len) (len uuid) `é}}` | truncate 6}}", "20 36"),
    (
        "{{timestamp `2006-01-02T15:04:05.000Z07:00 Jan Mon _2 MST 002 pm %`}}",
        "2026-12-27T14:02:51.405Z Dec Sun 27 UTC 361 pm %",
    ),
    (r#"{{printf "%5s|%.2s|%03d|%q|%x" "a" "abc" 4 "q" "ab"}}"#, r#"    a|ab|004|"q"|6162"#),
    ("{{printf `%s-%s` .Name}}", "Web-App-%!s(MISSING)"),
    ("a {{- /* note */ -}} b {{- 1 -}} c", "ab1c"),
    ("{{if .Empty}}a{{else if eq .Name `x` `Web-App`}}b{{else}}c{{end}}d", "bd"),
    ("{{$a := 1}}{{with .Name}}{{$a = slice . 4}}{{$a := 3}}{{end}}{{$a}}", "App"),
    ("{{or (and .Empty (slice .Empty 4)) `none`}}", "none"),
];

#[test]
fn actions_and_functions_work() {
    for (template, expected) in EXAMPLES {
        assert_eq!(render(template).as_deref(), Ok(*expected), "{template}");
    }
}

#[test]
fn wrong_and_excessive_templates_are_refused() {
    for (template, expected) in [
        ("{{", "unclosed action"),
        ("{{x}}", "function \"x\" not defined"),
        ("{{.X}}", "can't evaluate field X in type Test"),
        ("{{if 1}}", "unexpected EOF"),
        ("{{end}}", "unexpected {{end}}"),
        ("{{truncate 0 .Name}}", "max length must be > 0 but was 0"),
        ("{{random 99999999999}}", "16384 bytes"),
        ("{{printf `%99999999s` .Name}}", "16384 bytes"),
        ("{{random 999 | replace `` (random 999)}}", "16384 bytes"),
        (&"{{if 1}}".repeat(999), "depth exceeded"),
        (&["{{", &"(".repeat(9_999)].concat(), "depth exceeded"),
    ] {
        let error = render(template).unwrap_err();
        assert!(error.ends_with(expected), "{template}: {error}");
    }
}

#[test]
fn no_part_of_a_template_causes_a_panic() {
    for (template, _) in EXAMPLES {
        for (from, _) in template.char_indices() {
            for (to, _) in template.char_indices() {
                drop(render(&[&template[..from], &template[to..]].concat()));
            }
        }
    }
}
