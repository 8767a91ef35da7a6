//! The MAC chain that protects the entries of an audit device against changes.
//!
//! Every line ends in `,"chain":{"boot":..,"seq":..,"index":..,"v":2,"node":..,"mac":".."}}`:
//!
//! - `boot` identifies one opening of the device by one process. `seq` counts its entries from 1.
//! - `index` is the newest Raft log entry that the request saw. In an entry with a response, it is
//!   the log entry with the request's changes.
//! - The first line after the device opened a file has also `"after":".."`, which is the previous
//!   MAC. After log rotation, the previous line is in another file.
//! - `mac` is an HMAC-SHA256 over the previous MAC of the boot (32 zero bytes for the first),
//!   `seq`, `index`, whether the line has `after`, and the line up to `,"chain"`. Its key is derived
//!   from the device's chain key, the version, the boot and the name of the node.
//!
//! The vault stores the last MAC of each boot every few seconds. So it detects a file that was
//! truncated, rewritten with the correct key, or that lacks a whole boot.

use std::{collections::BTreeMap, fmt::Write as _};

use bincode::{Decode, Encode};
use hmac::{Hmac, KeyInit, Mac};
use keystead_raft::wall_ms;
use serde_json::Value;
use sha2::Sha256;

use super::entry::push_hex;

/// Start of a line's place in the chain.
const LINK_START: &str = ",\"chain\":{";

/// The newest entry of an audit device's MAC chain: its sequence number, MAC and time.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct ChainHead {
    /// Random id of the period since the writing process opened the device.
    pub boot: [u8; 8],
    /// Sequence number of the entry.
    pub seq: u64,
    /// MAC of the entry.
    pub mac: [u8; 32],
    /// Time at which it was written, in milliseconds since the Unix epoch.
    pub at_ms: u64,
}

/// Appends the entries of one opened audit device to its MAC chain.
pub(super) struct Chain {
    key: BootKey,
    /// The name of the node as a JSON string.
    node: String,
    head: ChainHead,
}

impl Chain {
    /// Starts the chain of a device that was just opened.
    ///
    /// `key` is the chain key of the device, `node` the name of this node.
    pub fn new(key: [u8; 32], node: String, boot: [u8; 8]) -> Self {
        let node = Value::from(node).to_string();
        Self {
            key: BootKey::new(&key, &boot, &node),
            node,
            head: ChainHead { boot, seq: 0, mac: [0; 32], at_ms: 0 },
        }
    }

    /// Returns the sequence number, MAC and time of the last entry that was written to the device.
    pub fn head(&self) -> &ChainHead {
        &self.head
    }

    /// Appends the audit entry `text` and its MAC to `out`, as a line that follows `last`.
    ///
    /// `last` becomes the new entry. `opens_file` marks the first line after the device was opened.
    /// Once the lines are written, the caller calls [`Chain::advance`].
    pub fn append_line(
        &self,
        out: &mut String,
        text: &str,
        index: u64,
        opens_file: bool,
        last: &mut ChainHead,
    ) {
        let previous = last.mac;
        last.seq += 1;
        last.mac = self.key.mac(&previous, last.seq, index, opens_file, text);
        out.push_str(text);
        let after = opens_file.then_some(previous);
        Link { boot: last.boot, seq: last.seq, index, after, mac: last.mac }.write(out, &self.node);
        out.push('\n');
    }

    /// Records that the device has written all entries up to `head`.
    pub fn advance(&mut self, head: ChainHead) {
        self.head = ChainHead { at_ms: wall_ms(), ..head };
    }
}

/// A line's place in the chain, except for the name of the node.
struct Link {
    boot: [u8; 8],
    seq: u64,
    index: u64,
    after: Option<[u8; 32]>,
    mac: [u8; 32],
}

impl Link {
    /// Appends the end of a line. `node` is a JSON string.
    fn write(&self, out: &mut String, node: &str) {
        out.push_str(LINK_START);
        out.push_str("\"boot\":\"");
        push_hex(out, &self.boot);
        write!(out, "\",\"seq\":{},\"index\":{},\"v\":2,\"node\":", self.seq, self.index)
            .expect("writing to a String does not fail");
        out.push_str(node);
        if let Some(after) = &self.after {
            out.push_str(",\"after\":\"");
            push_hex(out, after);
            out.push('"');
        }
        out.push_str(",\"mac\":\"");
        push_hex(out, &self.mac);
        out.push_str("\"}}");
    }

    /// Parses the end of a line into the link and the name of the node.
    fn parse(text: &str) -> Result<(Self, String), Fault> {
        let json = text[LINK_START.len() - 1..].strip_suffix('}').ok_or(Fault::NotAnEntry)?;
        let json: Value = serde_json::from_str(json).map_err(|_| Fault::NotAnEntry)?;
        let number = |name: &str| json[name].as_u64().ok_or(Fault::NotAnEntry);
        let after = json.get("after").map(parse_hex).transpose()?;
        let link = Self {
            boot: parse_hex(&json["boot"])?,
            seq: number("seq")?,
            index: number("index")?,
            after,
            mac: parse_hex(&json["mac"])?,
        };
        if json.get("v").is_none() {
            return Err(Fault::NoVersion);
        }
        let node = json["node"].to_string();
        let mut written = String::with_capacity(text.len());
        link.write(&mut written, &node);
        // The MAC does not cover the text of the link, so only the exact text is valid.
        if written == text { Ok((link, node)) } else { Err(Fault::Altered) }
    }
}

fn parse_hex<const N: usize>(value: &Value) -> Result<[u8; N], Fault> {
    let mut bytes = [0; N];
    let text = value.as_str().ok_or(Fault::NotAnEntry)?;
    hex::decode_to_slice(text, &mut bytes).map_err(|_| Fault::NotAnEntry)?;
    Ok(bytes)
}

/// The key of one boot's chain.
struct BootKey {
    /// An HMAC state that has already absorbed the key.
    hmac: Hmac<Sha256>,
}

impl BootKey {
    fn new(device_key: &[u8; 32], boot: &[u8; 8], node: &str) -> Self {
        let hmac =
            |key: &[u8]| Hmac::<Sha256>::new_from_slice(key).expect("HMAC accepts keys of every length");
        let mut derived = hmac(device_key);
        for part in [b"keystead/v2/audit-chain", &boot[..], node.as_bytes()] {
            derived.update(part);
        }
        Self { hmac: hmac(&derived.finalize().into_bytes()) }
    }

    fn mac(&self, previous: &[u8; 32], seq: u64, index: u64, opens_file: bool, text: &str) -> [u8; 32] {
        let mut mac = self.hmac.clone();
        mac.update(previous);
        mac.update(&seq.to_be_bytes());
        mac.update(&index.to_be_bytes());
        mac.update(&[u8::from(opens_file)]);
        mac.update(text.as_bytes());
        mac.finalize().into_bytes().into()
    }

    /// Whether `text` and its link are the line that follows the MAC `previous`.
    fn verifies(&self, previous: &[u8; 32], link: &Link, text: &str) -> bool {
        link.after.is_none_or(|after| same(&after, previous))
            && same(&self.mac(previous, link.seq, link.index, link.after.is_some(), text), &link.mac)
    }
}

fn same(one: &[u8; 32], other: &[u8; 32]) -> bool {
    subtle::ConstantTimeEq::ct_eq(&one[..], &other[..]).into()
}

/// The reason why the files of an audit device fail verification.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fault {
    /// The files have no line.
    Empty,
    /// The vault knows no entry of the node, so it cannot tell where the files must end.
    Unconfirmed,
    /// The files begin where a file began, but entries before it are missing.
    LaterStart,
    /// The first line is not the first of a file. It cannot be verified without the one before it.
    CutBeginning,
    /// A line is not an audit entry.
    NotAnEntry,
    /// A line does not name the version of its format.
    NoVersion,
    /// This line or the one before it was changed, or a line between them was removed.
    Altered,
    /// Lines before this one are missing, or the order was changed.
    Sequence {
        /// The next sequence number.
        expected: u64,
        /// The sequence number in the line.
        found: u64,
    },
    /// The files end before the last entry that the vault knows.
    Truncated {
        /// The boot, in hexadecimal digits.
        boot: String,
        /// Sequence number of the last entry that the vault knows.
        stored: u64,
        /// Sequence number of the last entry in the files.
        found: u64,
    },
    /// An entry has a valid MAC, but it is not the one that the vault knows.
    DiffersFromStored {
        /// The boot, in hexadecimal digits.
        boot: String,
        /// Sequence number of the entry.
        seq: u64,
    },
    /// A boot starts after a later one.
    BootOrder {
        /// The boot, in hexadecimal digits.
        boot: String,
    },
    /// The files lack a boot that the vault knows.
    MissingBoot {
        /// The boot, in hexadecimal digits.
        boot: String,
    },
}

/// The result of verifying the files of an audit device.
#[derive(Debug, Default)]
pub struct VerifyReport {
    /// Number of entries with a valid MAC.
    pub entries: u64,
    /// Number of entries after the newest MACs that the vault stores.
    ///
    /// More entries may have been removed after them.
    pub unproven: u64,
    /// The first entry, if its MAC is valid.
    pub first: Option<FirstEntry>,
    /// The line number of the first fault, counted through all files, and the fault.
    ///
    /// The number is 0 if no line is at fault.
    pub fault: Option<(u64, Fault)>,
}

/// The entry with which the files of an audit device begin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FirstEntry {
    /// The boot, in hexadecimal digits.
    pub boot: String,
    /// Sequence number of the entry.
    pub seq: u64,
    /// Time of the entry in RFC 3339.
    pub time: String,
}

/// What the vault stores about an enabled or disabled audit device, for one node.
#[derive(Clone)]
pub struct StoredDevice {
    /// The chain key.
    pub key: [u8; 32],
    /// The path of the file. Devices with the same path continue each other's files.
    pub file: String,
    /// The chain heads of the node, the oldest first.
    pub heads: Vec<ChainHead>,
}

struct Boot {
    key: BootKey,
    /// Position of its device in [`Verifier::devices`].
    device: usize,
    /// The name of its node as a JSON string.
    node: String,
    seq: u64,
    mac: [u8; 32],
}

/// Verifies the MAC chain in the files of an audit device, line by line.
pub struct Verifier {
    devices: Vec<StoredDevice>,
    /// The heads of all devices, from the oldest to the newest.
    stored: Vec<ChainHead>,
    allow_later_start: bool,
    boots: BTreeMap<[u8; 8], Boot>,
    /// Position in `stored` of the newest boot in the files so far.
    latest: usize,
    line: u64,
    report: VerifyReport,
}

impl Verifier {
    /// Starts to verify the files of one node.
    ///
    /// `devices` are all audit devices that had the same path, the oldest first.
    /// `allow_later_start` accepts that log rotation has removed the oldest files.
    #[must_use]
    pub fn new(devices: Vec<StoredDevice>, allow_later_start: bool) -> Self {
        let stored = devices.iter().flat_map(|device| device.heads.clone()).collect();
        let report = VerifyReport::default();
        Self { devices, stored, allow_later_start, boots: BTreeMap::new(), latest: 0, line: 0, report }
    }

    /// Verifies the next line. Returns false if it has a fault; verification ends then.
    pub fn check_line(&mut self, line: &str) -> bool {
        self.line += 1;
        if let Err(fault) = self.check(line) {
            self.report.fault = Some((self.line, fault));
        }
        self.report.fault.is_none()
    }

    fn check(&mut self, line: &str) -> Result<(), Fault> {
        let (text, link) = line.split_at(line.rfind(LINK_START).ok_or(Fault::NotAnEntry)?);
        let (link, node) = Link::parse(link)?;
        let mut boot = match self.boots.remove(&link.boot) {
            Some(boot) => boot,
            None => self.begin_boot(&link, &node, text)?,
        };
        if link.seq != boot.seq + 1 {
            return Err(Fault::Sequence { expected: boot.seq + 1, found: link.seq });
        }
        if boot.node != node || !boot.key.verifies(&boot.mac, &link, text) {
            return Err(Fault::Altered);
        }
        let differs =
            |head: &ChainHead| head.boot == link.boot && head.seq == link.seq && !same(&head.mac, &link.mac);
        if self.stored.iter().any(differs) {
            return Err(Fault::DiffersFromStored { boot: hex::encode(link.boot), seq: link.seq });
        }
        (boot.seq, boot.mac) = (link.seq, link.mac);
        self.boots.insert(link.boot, boot);
        self.report.entries += 1;
        self.report.first.get_or_insert_with(|| {
            let time = text.split_once("{\"time\":\"").and_then(|(_, rest)| rest.split('"').next());
            FirstEntry {
                boot: hex::encode(link.boot),
                seq: link.seq,
                time: time.unwrap_or_default().to_owned(),
            }
        });
        Ok(())
    }

    /// Returns the state of a boot before its first line in the files.
    fn begin_boot(&mut self, link: &Link, node: &str, text: &str) -> Result<Boot, Fault> {
        // A device's files on one node have only entries of that node.
        if self.boots.values().any(|known| known.node != node) {
            return Err(Fault::Altered);
        }
        if let Some(at) = self.stored.iter().position(|head| head.boot == link.boot) {
            if at < self.latest {
                return Err(Fault::BootOrder { boot: hex::encode(link.boot) });
            }
            self.latest = at;
        }
        let mac = match (link.seq, self.line) {
            (1, _) => [0; 32],
            // After log rotation, the oldest file can start in the middle of a boot.
            (2.., 1) => link.after.ok_or(Fault::CutBeginning)?,
            (found, _) => return Err(Fault::Sequence { expected: 1, found }),
        };
        let keys = self.devices.iter().map(|device| BootKey::new(&device.key, &link.boot, node));
        let (device, key) =
            keys.enumerate().find(|(_, key)| key.verifies(&mac, link, text)).ok_or(Fault::Altered)?;
        Ok(Boot { key, device, node: node.to_owned(), seq: link.seq - 1, mac })
    }

    /// Returns the report, after the last line.
    #[must_use]
    pub fn finish(mut self) -> VerifyReport {
        if self.report.fault.is_some() {
            return self.report;
        }
        self.report.fault = self.check_complete().err().map(|fault| (0, fault));
        for (id, boot) in &self.boots {
            let confirmed = self.stored.iter().find(|head| head.boot == *id).map_or(0, |head| head.seq);
            self.report.unproven += boot.seq.saturating_sub(confirmed);
        }
        self.report
    }

    /// Checks that the files have all entries that the vault knows.
    fn check_complete(&self) -> Result<(), Fault> {
        let first = self.report.first.as_ref().ok_or(Fault::Empty)?;
        // A later device is always expected. Otherwise older files could stand in for its files.
        let oldest = self.boots.values().map(|boot| boot.device).min().ok_or(Fault::Empty)?;
        let devices = self.devices.iter().enumerate();
        let devices =
            devices.filter(|(at, device)| *at >= oldest || device.file == self.devices[oldest].file);
        let expected: Vec<&ChainHead> = devices.flat_map(|(_, device)| &device.heads).collect();
        let newest = expected.len().checked_sub(1).ok_or(Fault::Unconfirmed)?;
        // Log rotation may have removed the boots before this one, but not the newest.
        let start = expected.iter().position(|head| self.boots.contains_key(&head.boot)).unwrap_or(newest);
        for head in &expected[start..] {
            let boot = hex::encode(head.boot);
            match self.boots.get(&head.boot) {
                None => return Err(Fault::MissingBoot { boot }),
                Some(found) if found.seq < head.seq => {
                    return Err(Fault::Truncated { boot, stored: head.seq, found: found.seq });
                }
                Some(_) => {}
            }
        }
        if (start > 0 || first.seq > 1) && !self.allow_later_start { Err(Fault::LaterStart) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn next_line(chain: &mut Chain, text: &str) -> String {
        let (mut line, mut head) = (String::new(), chain.head().clone());
        // Every fourth line is the first of a file.
        chain.append_line(&mut line, text, head.seq * 2, head.seq.is_multiple_of(4), &mut head);
        chain.advance(head);
        line.trim_end().to_owned()
    }

    fn lines(key: [u8; 32], boot: [u8; 8], count: u64) -> (Vec<String>, ChainHead) {
        let mut chain = Chain::new(key, "n1".to_owned(), boot);
        let mut all = Vec::new();
        for n in 0..count {
            // Strings and objects in a request's data can look like the end of a line.
            let end = r#"{"chain":{"boot":"","seq":1,"index":0,"node":"n1","mac":""}}"#;
            let text = format!(r#"{{"n":{n},"auth":{{}},"x":"\",\"chain\":{{","y":{end}"#);
            all.push(next_line(&mut chain, &text));
        }
        (all, chain.head().clone())
    }

    fn device(key: [u8; 32], heads: Vec<ChainHead>) -> StoredDevice {
        StoredDevice { key, file: "a.log".to_owned(), heads }
    }

    fn verify(devices: Vec<StoredDevice>, allow_later_start: bool, lines: &[String]) -> VerifyReport {
        let mut verifier = Verifier::new(devices, allow_later_start);
        let _ = lines.iter().all(|line| verifier.check_line(line));
        verifier.finish()
    }

    /// Verifies lines that may begin later, as after log rotation.
    fn verdict(key: [u8; 32], heads: Vec<ChainHead>, lines: &[String]) -> VerifyReport {
        verify(vec![device(key, heads)], true, lines)
    }

    #[test]
    fn an_unchanged_file_passes() {
        let (all, head) = lines([1; 32], [1; 8], 6);
        let earlier = lines([1; 32], [1; 8], 4).1;
        for (stored, unproven) in [(head, 0), (earlier, 2)] {
            let verdict = verify(vec![device([1; 32], vec![stored])], false, &all);
            assert_eq!((verdict.fault, verdict.entries, verdict.unproven), (None, 6, unproven));
        }
    }

    #[test]
    fn a_missing_beginning_is_detected() {
        let (all, head) = lines([1; 32], [1; 8], 6);
        let (next, next_head) = lines([1; 32], [2; 8], 2);
        let check = |allow: bool, lines: &[String]| {
            let heads = vec![head.clone(), next_head.clone()];
            verify(vec![device([1; 32], heads)], allow, &[lines, &next].concat())
        };
        // Whole files are missing: up to the middle of a boot, and with the whole boot.
        for (rest, seq) in [(&all[4..], 5), (&[], 1)] {
            assert_eq!(check(false, rest).fault, Some((0, Fault::LaterStart)));
            let allowed = check(true, rest);
            assert_eq!((allowed.fault, allowed.first.unwrap().seq), (None, seq));
        }
        assert_eq!(check(true, &all[2..]).fault, Some((1, Fault::CutBeginning)));
        // The MAC of the removed line does not make a line the first of a file.
        let removed = Link::parse(&all[1][all[1].rfind(LINK_START).unwrap()..]).unwrap().0;
        let mut cut = all[2..].to_vec();
        let at = cut[0].rfind(",\"mac\"").unwrap();
        cut[0].insert_str(at, &format!(",\"after\":\"{}\"", hex::encode(removed.mac)));
        assert_eq!(check(true, &cut).fault, Some((1, Fault::Altered)));
        let older: Vec<String> = cut.iter().map(|line| line.replace("\"v\":2,", "")).collect();
        assert_eq!(check(true, &older).fault, Some((1, Fault::NoVersion)));
    }

    #[test]
    fn nothing_is_proved_without_entries_or_heads() {
        let (all, head) = lines([1; 32], [1; 8], 6);
        for heads in [vec![], vec![head]] {
            assert_eq!(verdict([1; 32], heads.clone(), &[]).fault, Some((0, Fault::Empty)));
            let forged = [all[5].replace("\"n\":5", "\"n\":9")];
            assert_eq!(verdict([1; 32], heads, &forged).fault, Some((1, Fault::CutBeginning)));
        }
        assert_eq!(verdict([1; 32], vec![], &all).fault, Some((0, Fault::Unconfirmed)));
    }

    #[test]
    fn devices_with_the_same_file_continue_each_other() {
        let ((old, old_head), (new, new_head)) = (lines([1; 32], [1; 8], 3), lines([2; 32], [2; 8], 3));
        let mut devices = vec![device([1; 32], vec![old_head]), device([2; 32], vec![new_head])];
        assert_eq!(verify(devices.clone(), false, &[&old[..], &new].concat()).fault, None);
        assert_eq!(verify(devices.clone(), false, &new).fault, Some((0, Fault::LaterStart)));
        assert!(matches!(verify(devices.clone(), true, &old).fault, Some((0, Fault::MissingBoot { .. }))));
        devices[1].file = "b.log".to_owned();
        assert!(matches!(verify(devices.clone(), false, &old).fault, Some((0, Fault::MissingBoot { .. }))));
        for lines in [[&old[..], &new].concat(), new] {
            assert_eq!(verify(devices.clone(), false, &lines).fault, None);
        }
    }

    #[test]
    fn recorded_file_passes() {
        let file = [
            r#"{"time":"t1","chain":{"boot":"0101010101010101","seq":1,"index":7,"v":2,"node":"n1","after":"0000000000000000000000000000000000000000000000000000000000000000","mac":"7ba276220044ccd0876940dda502d88b141d45a79bbb65c827ff32922b71ff07"}}"#,
            r#"{"time":"t2","chain":{"boot":"0101010101010101","seq":2,"index":7,"v":2,"node":"n1","mac":"3efcb522619a0b32874373abf4dfdc725c1bfedbabf30d8536158b0e893cc5d8"}}"#,
        ].map(str::to_owned);
        let mac =
            parse_hex(&"3efcb522619a0b32874373abf4dfdc725c1bfedbabf30d8536158b0e893cc5d8".into()).unwrap();
        let head = ChainHead { boot: [1; 8], seq: 2, mac, at_ms: 0 };
        let verdict = verify(vec![device([1; 32], vec![head])], false, &file);
        assert_eq!((verdict.fault, verdict.entries), (None, 2));
        assert_eq!(verdict.first.unwrap().time, "t1");
    }

    #[test]
    fn every_change_of_a_file_is_detected() {
        let (all, head) = lines([1; 32], [1; 8], 6);
        let fault = |lines: &[String]| verdict([1; 32], vec![head.clone()], lines).fault;
        let mut removed = all.clone();
        removed.remove(2);
        assert_eq!(fault(&removed), Some((3, Fault::Sequence { expected: 3, found: 4 })));
        let mut altered = all.clone();
        altered[2] = altered[2].replace("\"n\":2", "\"n\":9");
        assert_eq!(fault(&altered), Some((3, Fault::Altered)));
        for (from, to) in [
            ("\"index\":4", "\"index\":5"),
            ("\"node\":\"n1\",", "\"node\":\"n2\","),
            ("\"seq\":3,", "\"seq\":3,\"more\":1,"),
            ("\"n\":2", "\"n\":2 "),
            ("{\"n\":2,\"auth\":{}", "{,\"auth\":{}\"n\":2"),
            ("\"auth\":{}", "\"auth\":{},\"auth\":{}"),
        ] {
            let mut altered = all.clone();
            assert!(altered[2].contains(from), "{from}");
            altered[2] = altered[2].replace(from, to);
            assert_eq!(fault(&altered), Some((3, Fault::Altered)), "{to}");
        }
        // A forged first line is a fault, although the rest is complete.
        let mut forged_first = vec![all[1].replace(&hex::encode([1; 8]), &hex::encode([7; 8]))];
        forged_first.extend(all.clone());
        assert_eq!(fault(&forged_first), Some((1, Fault::CutBeginning)));
        forged_first[0] = all[4].replace("\"n\":4", "\"n\":9");
        assert_eq!(fault(&forged_first[..1]), Some((1, Fault::Altered)));
        let mut swapped = all.clone();
        swapped.swap(2, 3);
        assert!(fault(&swapped).is_some());
        let boot = hex::encode([1; 8]);
        assert_eq!(fault(&all[..4]), Some((0, Fault::Truncated { boot: boot.clone(), stored: 6, found: 4 })));
        // Rewritten with the correct key: the vault knows another head.
        let mut rewritten = altered.clone();
        let mut chain = Chain::new([1; 32], "n1".to_owned(), [1; 8]);
        for line in &mut rewritten {
            let open = line[..line.rfind(LINK_START).unwrap()].to_owned();
            *line = next_line(&mut chain, &open);
        }
        assert_eq!(fault(&rewritten), Some((6, Fault::DiffersFromStored { boot, seq: 6 })));
        // Rewritten with another key.
        let (forged, _) = lines([2; 32], [1; 8], 6);
        assert_eq!(fault(&forged), Some((1, Fault::Altered)));
    }

    #[test]
    fn a_missing_boot_is_detected() {
        let key = [1; 32];
        let boots: Vec<_> = (1..4).map(|n| lines(key, [n; 8], 3)).collect();
        let heads: Vec<ChainHead> = boots.iter().map(|(_, head)| head.clone()).collect();
        let all = |which: &[usize]| which.iter().flat_map(|n| boots[*n].0.clone()).collect::<Vec<_>>();
        assert_eq!(verdict(key, heads.clone(), &all(&[0, 1, 2])).fault, None);
        assert_eq!(verdict(key, heads.clone(), &all(&[1, 2])).fault, None, "log rotation removed the oldest");
        // The last line of a boot before an earlier boot hides the rest of it.
        let hidden: Vec<_> = lines(key, [2; 8], 5).0[4..].iter().chain(&boots[0].0).cloned().collect();
        let found = verdict(key, heads[..2].to_vec(), &hidden).fault;
        assert_eq!(found, Some((2, Fault::BootOrder { boot: hex::encode([1; 8]) })));
        let mut other = Chain::new(key, "n2".to_owned(), [4; 8]);
        let mixed =
            [next_line(&mut other, r#"{"n":1,"auth":{}"#)].into_iter().chain(all(&[0])).collect::<Vec<_>>();
        assert_eq!(verdict(key, Vec::new(), &mixed).fault, Some((2, Fault::Altered)));
        for which in [&[0, 2][..], &[0, 1]] {
            let found = verdict(key, heads.clone(), &all(which)).fault;
            assert!(matches!(found, Some((0, Fault::MissingBoot { .. }))), "{which:?} {found:?}");
        }
    }
}
