//! Address templates, such as `{{ GetPrivateIP }}:8200`, with which all nodes can share one file.
//!
//! This is the commonly used part of Vault's template language, go-sockaddr. A template is a
//! pipeline: a source of addresses, filters, and at the end one address. Any other function is an
//! error, because a wrong guess could open a listener on another network.

use std::net::IpAddr;

use regex_automata::{dfa::regex::Regex, nfa::thompson, util::syntax};

use super::IpRange;
use crate::config::section::printable;

/// The private networks of RFC 1918.
const RFC_1918: &[&str] = &["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16"];
/// The other networks of RFC 6890 that routers forward, but not to the internet.
const OTHER_PRIVATE: &[&str] = &["100.64.0.0/10", "192.0.0.0/29", "198.18.0.0/15", "fc00::/7"];
/// The networks of RFC 6890 that routers do not forward.
const NOT_FORWARDABLE: &[&str] = &[
    "0.0.0.0/8",
    "127.0.0.0/8",
    "169.254.0.0/16",
    "192.0.2.0/24",
    "198.51.100.0/24",
    "203.0.113.0/24",
    "240.0.0.0/4",
    "::/127",
    "2001:db8::/32",
    "fe80::/10",
];

/// One address of a network interface.
#[derive(Clone)]
struct Interface {
    name: String,
    address: IpAddr,
    prefix_bits: u8,
    is_up: bool,
    has_default_route: bool,
}

/// Replaces each `{{ .. }}` in `text` by an address of this machine.
///
/// # Errors
/// A phrase that follows the name of the key.
pub(in crate::config) fn expand(text: &str) -> Result<String, String> {
    if !text.contains("{{") {
        return Ok(text.to_owned());
    }
    let expanded = interfaces().and_then(|interfaces| expand_with(text, &interfaces));
    expanded.map_err(|why| format!("has an address template that {why}"))
}

fn interfaces() -> Result<Vec<Interface>, String> {
    let found = if_addrs::get_if_addrs().map_err(|e| format!("cannot list the network interfaces: {e}"))?;
    // Without this file, no interface is preferred.
    let routes = std::fs::read_to_string("/proc/net/route").unwrap_or_default();
    let default = default_interface(&routes);
    let interface = |found: if_addrs::Interface| Interface {
        address: found.ip(),
        prefix_bits: match &found.addr {
            if_addrs::IfAddr::V4(v4) => v4.prefixlen,
            if_addrs::IfAddr::V6(v6) => v6.prefixlen,
        },
        is_up: found.is_oper_up(),
        has_default_route: default == Some(found.name.as_str()),
        name: found.name,
    };
    Ok(found.into_iter().map(interface).collect())
}

/// Returns the name of the interface with the default route, from the text of `/proc/net/route`.
fn default_interface(routes: &str) -> Option<&str> {
    routes.lines().find_map(|line| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [name, "00000000", _, _, _, _, _, "00000000", ..] => Some(name),
        _ => None,
    })
}

fn expand_with(text: &str, interfaces: &[Interface]) -> Result<String, String> {
    let (mut expanded, mut rest) = (String::new(), text);
    while let Some((before, template)) = rest.split_once("{{") {
        let (pipeline, after) = template.split_once("}}").ok_or("does not end with }}")?;
        expanded.push_str(before);
        expanded.push_str(&match evaluate(pipeline.trim_matches('-'), interfaces)? {
            IpAddr::V6(address) if after.starts_with(':') => format!("[{address}]"),
            address => address.to_string(),
        });
        rest = after;
    }
    Ok(expanded + rest)
}

/// Splits a pipeline into its functions, each with its name and its arguments.
fn split(pipeline: &str) -> Result<Vec<Vec<String>>, String> {
    let (mut functions, mut words, mut rest) = (Vec::new(), Vec::new(), pipeline.trim_start());
    while let Some(first) = rest.chars().next() {
        let after = match first {
            '|' => {
                functions.push(std::mem::take(&mut words));
                &rest[1..]
            }
            '"' | '`' => {
                let (word, after) = rest[1..].split_once(first).ok_or("has a quote that is not closed")?;
                words.push(if first == '"' { word.replace("\\\\", "\\") } else { word.to_owned() });
                after
            }
            _ => {
                let end = rest.find(|c: char| c.is_whitespace() || c == '|').unwrap_or(rest.len());
                words.push(rest[..end].to_owned());
                &rest[end..]
            }
        };
        rest = after.trim_start();
    }
    functions.push(words);
    Ok(functions)
}

fn evaluate(pipeline: &str, interfaces: &[Interface]) -> Result<IpAddr, String> {
    let mut found = interfaces.to_vec();
    let mut is_address = false;
    for words in split(pipeline)? {
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        is_address = matches!(words[..], ["GetPrivateIP" | "GetPublicIP" | "GetInterfaceIP" | "attr", ..]);
        match words[..] {
            ["GetAllInterfaces"] | ["attr", "address"] => {}
            ["GetDefaultInterfaces"] => found.retain(|one| one.has_default_route),
            [name @ ("GetPrivateIP" | "GetPrivateInterfaces" | "GetPublicIP" | "GetPublicInterfaces")] => {
                let private = name.starts_with("GetPrivate");
                found.retain(|one| one.is_up && one.is_forwardable() && one.is_private() == private);
                sort(&mut found, "default,type,size")?;
            }
            ["GetInterfaceIP", name] => {
                filter(&mut found, true, "name", name)?;
                found.retain(Interface::is_forwardable);
                sort(&mut found, "type,size")?;
            }
            [name @ ("include" | "exclude"), by, value] => filter(&mut found, name == "include", by, value)?,
            ["sort", keys] => sort(&mut found, keys)?,
            ["limit", count] => found.truncate(count.parse().map_err(|_| unsupported(count))?),
            _ => return Err(unsupported(&words.join(" "))),
        }
    }
    if !is_address {
        return Err("results in a list of interfaces; add | attr \"address\"".to_owned());
    }
    found.first().map(|one| one.address).ok_or_else(|| "matches no address of this machine".to_owned())
}

/// Keeps the addresses that match (`include`), or those that do not.
fn filter(found: &mut Vec<Interface>, include: bool, by: &str, value: &str) -> Result<(), String> {
    if matches!(by, "name" | "address") {
        let pattern = Regex::builder()
            .syntax(syntax::Config::new().unicode(false).utf8(false))
            .thompson(thompson::Config::new().utf8(false))
            .build(value)
            .map_err(|_| format!("has an invalid regular expression: {}", printable(value)))?;
        let text = |one: &Interface| if by == "name" { one.name.clone() } else { one.address.to_string() };
        found.retain(|one| pattern.is_match(text(one).as_str()) == include);
        return Ok(());
    }
    let mut kept = Vec::new();
    for one in found.drain(..) {
        let each = value.split('|').map(|value| one.has(by, &value.to_ascii_lowercase()));
        let each = each.collect::<Option<Vec<_>>>().ok_or_else(|| unsupported(&format!("{by} {value}")))?;
        // An address must have all flags, but only one of several other values.
        let matches = if by.starts_with("flag") { !each.contains(&false) } else { each.contains(&true) };
        kept.extend((matches == include).then_some(one));
    }
    *found = kept;
    Ok(())
}

/// Sorts by keys with commas between them. A `-` before a key reverses its order.
fn sort(found: &mut [Interface], keys: &str) -> Result<(), String> {
    // The sort is stable, so the most important key comes last.
    for key in keys.rsplit(',').map(str::trim) {
        let compare: fn(&Interface, &Interface) -> std::cmp::Ordering =
            match key.trim_start_matches(['+', '-']) {
                "default" => |a, b| b.has_default_route.cmp(&a.has_default_route),
                "private" => |a, b| b.is_private().cmp(&a.is_private()),
                "type" => |a, b| a.address.is_ipv6().cmp(&b.address.is_ipv6()),
                "size" => |a, b| a.prefix_bits.cmp(&b.prefix_bits),
                "name" => |a, b| a.name.cmp(&b.name),
                "address" => |a, b| a.address.cmp(&b.address),
                _ => return Err(unsupported(&format!("sort {key}"))),
            };
        found.sort_by(|a, b| if key.starts_with('-') { compare(b, a) } else { compare(a, b) });
    }
    Ok(())
}

fn unsupported(what: &str) -> String {
    format!(
        "uses \"{}\", which is not supported; use GetPrivateIP, GetInterfaceIP \"NAME\", or the address itself",
        printable(what)
    )
}

impl Interface {
    /// Whether the address has a property of `include` and `exclude`. `None` if that is unknown.
    fn has(&self, property: &str, value: &str) -> Option<bool> {
        Some(match (property, value) {
            ("network", range) => IpRange::parse(range).ok()?.contains(self.address),
            ("type", "ip") => true,
            ("type", "ipv4") => self.address.is_ipv4(),
            ("type", "ipv6") => self.address.is_ipv6(),
            ("rfc" | "rfcs", "1918") => self.is_in(RFC_1918),
            ("rfc" | "rfcs", "6890") => self.is_private() || !self.is_forwardable(),
            ("flag" | "flags", "up") => self.is_up,
            ("flag" | "flags", "loopback") => self.address.is_loopback(),
            ("flag" | "flags", "forwardable") => self.is_forwardable(),
            _ => return None,
        })
    }

    fn is_private(&self) -> bool {
        self.is_in(RFC_1918) || self.is_in(OTHER_PRIVATE)
    }

    fn is_forwardable(&self) -> bool {
        !self.is_in(NOT_FORWARDABLE)
    }

    fn is_in(&self, ranges: &[&str]) -> bool {
        ranges.iter().any(|range| IpRange::parse(range).is_ok_and(|range| range.contains(self.address)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expanded(text: &str) -> Result<String, String> {
        let machine = [
            ("lo", "127.0.0.1", 8),
            ("docker0", "172.17.0.1", 16),
            ("eth0", "fd00::7", 8),
            ("eth0", "10.0.0.7", 24),
            ("eth1", "8.8.4.4", 24),
        ];
        let interfaces = machine.map(|(name, address, prefix_bits)| Interface {
            name: name.to_owned(),
            address: address.parse().unwrap(),
            prefix_bits,
            is_up: true,
            has_default_route: name == "eth0",
        });
        expand_with(text, &interfaces)
    }

    #[test]
    fn common_templates_select_an_address() {
        for (text, expected) in [
            ("https://{{ GetPrivateIP }}:8200", "https://10.0.0.7:8200"),
            ("{{GetPublicIP}}:8200", "8.8.4.4:8200"),
            (r#"{{ GetInterfaceIP "eth0" }}"#, "10.0.0.7"),
            (r"{{- GetInterfaceIP `^docker\d|ens5` -}}", "172.17.0.1"),
            (
                r#"{{ GetPrivateInterfaces | include "network" "172.16.0.0/12" | attr "address" }}"#,
                "172.17.0.1",
            ),
            (r#"[{{ GetDefaultInterfaces | exclude "type" "IPv4" | attr "address" }}]"#, "[fd00::7]"),
            (r#"{{ GetDefaultInterfaces | exclude "type" "IPv4" | attr "address" }}:1"#, "[fd00::7]:1"),
            (r#"{{ GetAllInterfaces | include "flags" "loopback|up" | attr "address" }}"#, "127.0.0.1"),
            (
                r#"{{ GetAllInterfaces | sort "type,-name" | exclude "name" "lo" | limit 1 | attr "address" }}"#,
                "8.8.4.4",
            ),
        ] {
            assert_eq!(expanded(text).as_deref(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn template_without_a_certain_result_is_refused() {
        for (text, phrase) in [
            (r#"{{ GetInterfaceIP "wlan0" }}"#, "matches no address"),
            ("{{ GetAllInterfaces }}", "list of interfaces"),
            (r#"{{ GetAllInterfaces | include "size" "24" | attr "address" }}"#, "not supported"),
            (r#"{{ GetAllInterfaces | attr "name" }}"#, "not supported"),
            (r#"{{ GetInterfaceIP "(" }}"#, "regular expression"),
            (r#"{{ GetInterfaceIP "eth0 }}"#, "quote"),
            ("{{ GetPrivateIP", "does not end"),
            ("{{}}", "not supported"),
        ] {
            let error = expanded(text).unwrap_err();
            assert!(error.contains(phrase), "{text}: {error}");
        }
    }

    #[test]
    fn default_route_names_its_interface() {
        let routes = "Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT\n\
                      tun0 00000000 0100080A 0003 0 0 0 00000080 0 0 0\n\
                      eth0 00000000 0100000A 0003 0 0 0 00000000 0 0 0\n";
        assert_eq!(default_interface(routes), Some("eth0"));
    }
}
