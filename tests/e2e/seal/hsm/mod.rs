//! The PKCS#11 seal with real SoftHSM tokens: every wrapping mechanism, and failures of the token
//! or its module.

pub mod fixture;

use std::fs;
use std::time::{Duration, Instant};

use fixture::Fixture;
use keystead::config::{OaepHash, SecretSource, WrapMechanism};
use keystead::seal::{AutoSeal, SealError, SealedKek};
use keystead::secret::{Kek, SecretString};

const ALL: [WrapMechanism; 3] =
    [WrapMechanism::AesGcm, WrapMechanism::AesKeyWrapPad, WrapMechanism::RsaPkcsOaep];

fn pin(text: &str) -> SecretSource {
    SecretSource::Text(SecretString::new(text.to_owned()))
}

async fn wrapped(seal: &dyn AutoSeal, kek: &Kek) -> SealedKek {
    seal.prepare().await.unwrap();
    seal.encrypt(kek, b"aad").await.unwrap()
}

async fn opens(seal: &dyn AutoSeal, sealed: &SealedKek, kek: &Kek) -> bool {
    seal.decrypt(sealed, b"aad").await.is_ok_and(|opened| opened.ct_eq(kek))
}

async fn fault(seal: &dyn AutoSeal, sealed: &SealedKek) -> SealError {
    seal.decrypt(sealed, b"aad").await.err().expect("the decryption must fail")
}

fn unavailable(fault: &SealError) -> &str {
    let SealError::Unavailable(text) = fault else { panic!("not unavailable: {fault:?}") };
    text
}

fn needs_operator(fault: &SealError) -> &str {
    let SealError::NeedsOperator(text) = fault else { panic!("needs no operator: {fault:?}") };
    text
}

fn wrong_key(fault: &SealError) -> &str {
    let SealError::WrongKey(text) = fault else { panic!("ours: {fault:?}") };
    text
}

#[tokio::test]
async fn every_mechanism_decrypts_and_detects_changes() {
    let Some(fixture) = Fixture::new() else { return };
    for mechanism in ALL {
        let kek = Kek::random();
        let seal = fixture.seal_by(mechanism);
        // Use separate labels, because two mechanisms would accept AES keys with the same label.
        let seal = match mechanism {
            WrapMechanism::AesKeyWrapPad => fixture.seal(|config| {
                config.mechanism = Some(mechanism);
                config.key_label = "kwp".to_owned();
            }),
            _ => seal,
        };
        let sealed = wrapped(&seal, &kek).await;
        let report = seal.report().await.unwrap();
        assert_eq!(report.key_id, sealed.key_id);
        assert!(report.description.contains(mechanism.name()), "{}", report.description);
        drop(seal);
        let label = if mechanism == WrapMechanism::AesKeyWrapPad { "kwp" } else { "keystead" };
        let restarted = fixture.seal(|config| {
            config.mechanism = Some(mechanism);
            config.key_label = label.to_owned();
        });
        assert!(opens(&restarted, &sealed, &kek).await, "{mechanism:?}");
        let other = restarted.decrypt(&sealed, b"other").await.err().expect("other fields");
        wrong_key(&other);
        for at in [0, sealed.blob.len() / 2, sealed.blob.len() - 1] {
            let mut altered = sealed.clone();
            altered.blob[at] ^= 1;
            wrong_key(&fault(&restarted, &altered).await);
        }
        assert!(opens(&restarted, &sealed, &kek).await, "{mechanism:?} after altered blobs");
    }
}

#[tokio::test]
async fn tokens_that_choose_the_iv_work_and_a_fixed_iv_is_refused() {
    let Some(fixture) = Fixture::new().map(Fixture::with_fault_injection) else { return };
    let seal = fixture.seal_by(WrapMechanism::AesGcm);
    seal.prepare().await.unwrap();
    let kek = Kek::random();
    let mut blobs = Vec::new();
    for how in ["overwrite", "overwrite", "draw", "draw"] {
        fixture.set_faults(&format!("C_EncryptInit iv {how}\n"));
        let sealed = seal.encrypt(&kek, b"aad").await.unwrap();
        fixture.set_faults("");
        assert!(opens(&seal, &sealed, &kek).await, "{how}");
        assert!(!blobs.contains(&sealed.blob), "{how}: the same IV twice");
        blobs.push(sealed.blob);
    }
    fixture.set_faults("C_EncryptInit iv zeros\n");
    let refused = seal.encrypt(&kek, b"aad").await.expect_err("a fixed IV");
    assert!(needs_operator(&refused).contains("CKM_AES_KEY_WRAP_PAD"), "{refused}");
}

#[tokio::test]
async fn data_encrypted_with_only_the_public_key_is_refused() {
    let Some(fixture) = Fixture::new() else { return };
    let seal = fixture.seal_by(WrapMechanism::RsaPkcsOaep);
    let kek = Kek::random();
    let sealed = wrapped(&seal, &kek).await;
    // The RSA ciphertext is valid. Only the token can compute the MAC in the last 32 bytes.
    let mut forged = sealed.clone();
    let at = forged.blob.len() - 32;
    forged.blob[at..].fill(0);
    let text = fault(&seal, &forged).await;
    assert!(wrong_key(&text).contains("MAC"), "{text}");
    // An RSA key without a MAC key is refused.
    let without = fixture.seal(|config| {
        config.mechanism = Some(WrapMechanism::RsaPkcsOaep);
        config.hmac_key_label = Some("none".to_owned());
    });
    let refused = without.encrypt(&kek, b"aad").await.expect_err("no MAC key");
    assert!(needs_operator(&refused).contains("hmac_key_label"), "{refused}");
    let strict = fixture.seal(|config| {
        config.mechanism = Some(WrapMechanism::RsaPkcsOaep);
        config.oaep_hash = Some(OaepHash::Sha256);
    });
    let refused = strict.encrypt(&kek, b"aad").await.expect_err("SoftHSM knows SHA-1 only");
    assert!(needs_operator(&refused).contains("rsa_oaep_hash"), "{refused}");
}

#[tokio::test]
async fn a_wrong_pin_is_tried_once_even_after_restarts() {
    let Some(fixture) = Fixture::new().map(Fixture::with_fault_injection) else { return };
    for start in 0..5 {
        let seal = fixture.seal(|config| config.pin = pin("9999"));
        let refused = seal.report().await.expect_err("a wrong PIN");
        assert!(needs_operator(&refused).contains("refused-pin-hsm"), "{refused}");
        assert!(!refused.to_string().contains("9999"), "{refused}");
        assert_eq!(fixture.logins(), 1, "start {start}");
        seal.report().await.expect_err("still");
        assert_eq!(fixture.logins(), 1, "start {start}");
    }
    // The refused PIN is not stored, so the node cannot know that this one differs. An operator has
    // to allow another attempt.
    let corrected = fixture.seal(|_| ());
    let untried = corrected.report().await.expect_err("no PIN is tried automatically");
    assert!(needs_operator(&untried).contains("-retry-pin"), "{untried}");
    assert_eq!(fixture.logins(), 1);
    corrected.forget_refused_pin().unwrap();
    corrected.random(8).await.unwrap();
    assert_eq!(fixture.logins(), 2);
    assert!(!fixture.path("data/refused-pin-hsm").exists());
    let seal = fixture.seal(|config| config.pin = pin("9999"));
    seal.report().await.expect_err("a wrong PIN");
    seal.forget_refused_pin().unwrap();
    seal.report().await.expect_err("a wrong PIN");
    assert_eq!(fixture.logins(), 4, "tried again on request");
    seal.forget_refused_pin().unwrap();
    // A running node reads the PIN file again and notices that the PIN has changed.
    fs::write(fixture.path("pin"), "9999").unwrap();
    let seal = fixture.seal(|config| config.pin = SecretSource::File(fixture.path("pin")));
    for _ in 0..3 {
        seal.report().await.expect_err("a wrong PIN");
    }
    assert_eq!(fixture.logins(), 5);
    fs::write(fixture.path("pin"), fixture::PIN).unwrap();
    seal.random(8).await.unwrap();
    assert!(!fixture.path("data/refused-pin-hsm").exists());
}

#[tokio::test]
async fn a_locked_token_gets_no_login_attempt() {
    let Some(fixture) = Fixture::new().map(Fixture::with_fault_injection) else { return };
    for (flags, phrase) in [("0x40000", "is locked"), ("0x20000", "one more wrong PIN would lock")] {
        fixture.set_faults(&format!("C_GetTokenInfo flags {flags}\n"));
        let refused = fixture.seal(|_| ()).report().await.expect_err("flags");
        assert!(needs_operator(&refused).contains(phrase), "{refused}");
    }
    assert_eq!(fixture.logins(), 0);
    fixture.set_faults("C_Login err 0xA4\n");
    let refused = fixture.seal(|_| ()).report().await.expect_err("locked");
    assert!(needs_operator(&refused).contains("locked"), "{refused}");
    fixture.set_faults("");
    let again = fixture.seal(|_| ()).report().await.expect_err("the PIN is not tried again");
    assert!(needs_operator(&again).contains("it is not tried again"), "{again}");
    assert_eq!(fixture.logins(), 1);
}

#[tokio::test]
async fn errors_distinguish_a_bad_module_from_a_missing_token() {
    let Some(fixture) = Fixture::new() else { return };
    let missing = fixture.seal(|config| config.lib = "/proc/none/module.so".into());
    let error = missing.report().await.expect_err("no module");
    assert!(needs_operator(&error).contains("/proc/none/module.so"), "{error}");
    let wrong = fixture.seal(|config| config.lib = libz());
    let error = wrong.report().await.expect_err("no PKCS#11 module");
    assert!(needs_operator(&error).contains("not a PKCS#11 module"), "{error}");
    let elsewhere = fixture.seal(|config| config.token_label = Some("zone-b".to_owned()));
    let error = elsewhere.report().await.expect_err("no token");
    assert!(unavailable(&error).contains("zone-b") && unavailable(&error).contains("zone-a"), "{error}");
    let serial = fixture.token("zone-a");
    let error = fixture.seal(|_| ()).report().await.expect_err("two tokens");
    assert!(needs_operator(&error).contains(&serial), "{error}");
    let named = fixture.seal(|config| config.serial = Some(serial));
    named.prepare().await.unwrap();
    named.report().await.unwrap();
}

/// Path of a system library that is not a PKCS#11 module.
fn libz() -> std::path::PathBuf {
    let places = ["/lib/x86_64-linux-gnu/libm.so.6", "/lib/aarch64-linux-gnu/libm.so.6", "/lib64/libm.so.6"];
    places.into_iter().find(|path| fs::exists(path).unwrap()).expect("a C library").into()
}

#[tokio::test]
async fn a_reconnected_token_works_without_a_restart() {
    let Some(fixture) = Fixture::new() else { return };
    let seal = fixture.seal(|_| ());
    let kek = Kek::random();
    let sealed = wrapped(&seal, &kek).await;
    fs::rename(fixture.path("tokens"), fixture.path("away")).unwrap();
    fs::create_dir(fixture.path("tokens")).unwrap();
    unavailable(&fault(&seal, &sealed).await);
    // A newly started seal fails in the same way.
    unavailable(&fault(&fixture.seal(|_| ()), &sealed).await);
    fs::remove_dir(fixture.path("tokens")).unwrap();
    fs::rename(fixture.path("away"), fixture.path("tokens")).unwrap();
    assert!(opens(&seal, &sealed, &kek).await);
}

#[tokio::test]
async fn a_cluster_works_with_one_of_two_tokens() {
    let Some(fixture) = Fixture::new() else { return };
    let first = fixture.token_directories().remove(0);
    let serial = fixture.token("zone-b");
    let seal = fixture.seal(|config| config.token_label = Some("zone-b".to_owned()));
    let kek = Kek::random();
    let sealed = wrapped(&seal, &kek).await;
    fs::rename(&first, fixture.path("away")).unwrap();
    assert!(opens(&seal, &sealed, &kek).await);
    let restarted = fixture.seal(|config| {
        config.token_label = None;
        config.serial = Some(serial);
    });
    assert!(opens(&restarted, &sealed, &kek).await);
    let lost = fixture.seal(|_| ()).report().await.expect_err("the token is missing");
    unavailable(&lost);
}

#[tokio::test]
async fn errors_distinguish_a_deleted_key_from_another_token() {
    let Some(fixture) = Fixture::new() else { return };
    let seal = fixture.seal(|_| ());
    let kek = Kek::random();
    let sealed = wrapped(&seal, &kek).await;
    let serial = fixture.token("zone-b");
    let other = fixture.seal(|config| {
        config.token_label = None;
        config.serial = Some(serial);
    });
    wrapped(&other, &kek).await;
    let text = fault(&other, &sealed).await;
    assert!(wrong_key(&text).contains("another token"), "{text}");
    drop(seal);
    for path in fixture.key_files() {
        fs::remove_file(path).unwrap();
    }
    let text = fault(&fixture.seal(|_| ()), &sealed).await;
    assert!(needs_operator(&text).contains("keystead hsm init"), "{text}");
}

#[tokio::test]
async fn a_reinitialized_token_reports_its_missing_key() {
    let Some(fixture) = Fixture::new() else { return };
    let seal = fixture.seal(|config| config.generate_key = false);
    let kek = Kek::random();
    let sealed = wrapped(&fixture.seal(|_| ()), &kek).await;
    assert!(opens(&seal, &sealed, &kek).await);
    fixture.reinitialize("zone-a");
    // Test a seal that was already open and a new one.
    for seal in [seal, fixture.seal(|_| ())] {
        let text = fault(&seal, &sealed).await;
        assert!(needs_operator(&text).contains("keystead hsm init"), "{text}");
        let text = seal.encrypt(&kek, b"aad").await.expect_err("no key");
        assert!(needs_operator(&text).contains("it was deleted or never created"), "{text}");
    }
    // With a new key the token works again, but it cannot decrypt what the former key encrypted.
    let seal = fixture.seal(|_| ());
    let again = wrapped(&seal, &kek).await;
    assert!(opens(&seal, &again, &kek).await);
    let text = fault(&seal, &sealed).await;
    assert!(wrong_key(&text).contains("it was deleted, or another token encrypted the KEK"), "{text}");
}

#[tokio::test]
async fn errors_name_a_missing_module_configuration() {
    let Some(fixture) = Fixture::new() else { return };
    let kek = Kek::random();
    let sealed = wrapped(&fixture.seal(|_| ()), &kek).await;
    let (conf, aside) = (fixture.path("softhsm2.conf"), fixture.path("conf.aside"));
    fs::rename(&conf, &aside).unwrap();
    let waiting = fixture.seal(|_| ());
    let missing = fault(&waiting, &sealed).await;
    assert!(unavailable(&missing).contains("check its own configuration"), "{missing}");
    fs::write(&conf, "directories.tokendir = /proc/none/tokens\n").unwrap();
    let misled = fault(&waiting, &sealed).await;
    assert!(unavailable(&misled).contains("cannot initialize the module"), "{misled}");
    fs::rename(&aside, &conf).unwrap();
    assert!(opens(&waiting, &sealed, &kek).await, "without a restart");
}

#[tokio::test]
async fn duplicate_hsm_keys_are_an_error() {
    let Some(fixture) = Fixture::new() else { return };
    let lacking = fixture.seal(|config| config.generate_key = false);
    lacking.prepare().await.unwrap();
    needs_operator(&lacking.report().await.expect_err("no key"));
    let seal = fixture.seal(|_| ());
    let kek = Kek::random();
    let old = wrapped(&seal, &kek).await;
    seal.prepare().await.unwrap();
    assert_eq!(seal.report().await.unwrap().key_id, old.key_id, "made once");
    seal.generate(true).await.unwrap();
    let new = seal.encrypt(&kek, b"aad").await.unwrap();
    assert_ne!(new.key_id, old.key_id);
    assert!(opens(&seal, &old, &kek).await && opens(&seal, &new, &kek).await);
    let (_, facts) = seal.facts().await.unwrap();
    assert_eq!((facts.keys_with_label, facts.never_left_token), (2, true));
    // Simulate another tool that created two keys with the same label and id.
    let twice = fixture.seal(|config| {
        config.key_label = "twice".to_owned();
        config.key_id = Some(vec![7]);
    });
    twice.prepare().await.unwrap();
    let directory = fixture.token_directories().remove(0);
    let newest = fs::read_dir(&directory)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "object"))
        .filter(|path| path.file_name().is_some_and(|name| name != "token.object"))
        .max_by_key(|path| fs::metadata(path).unwrap().modified().unwrap())
        .unwrap();
    let copy = directory.join("00000000-0000-0000-0000-000000000001");
    fs::copy(&newest, copy.with_extension("object")).unwrap();
    fs::copy(newest.with_extension("lock"), copy.with_extension("lock")).unwrap();
    let again = fixture.seal(|config| {
        config.key_label = "twice".to_owned();
        config.key_id = Some(vec![7]);
    });
    let error = again.encrypt(&kek, b"aad").await.expect_err("duplicates");
    assert!(needs_operator(&error).contains("delete all but one"), "{error}");
}

#[tokio::test]
async fn a_hung_module_is_killed_at_its_deadline() {
    let Some(fixture) = Fixture::new().map(Fixture::with_fault_injection) else { return };
    let timeout = Duration::from_secs(1);
    let seal = fixture.seal(|config| config.timeout = timeout);
    let kek = Kek::random();
    let sealed = wrapped(&seal, &kek).await;
    for order in ["C_Decrypt hang\n", "C_Decrypt hanglock\n", "C_Initialize hang\n", "C_Login hanglock\n"] {
        fixture.set_faults(order);
        // Use a new seal, because an existing process is already logged in and does not call
        // `C_Login`.
        let fresh = fixture.seal(|config| config.timeout = timeout);
        let began = Instant::now();
        let text = fault(&fresh, &sealed).await;
        assert!(unavailable(&text).contains("did not answer within 1s"), "{order}: {text}");
        assert!(began.elapsed() < timeout * 3, "{order}: {:?}", began.elapsed());
        fixture.set_faults("");
        assert!(opens(&fresh, &sealed, &kek).await, "after {order}");
    }
    assert!(opens(&seal, &sealed, &kek).await);
}

#[tokio::test]
async fn calls_to_a_slow_token_wait_in_a_queue() {
    let Some(fixture) = Fixture::new().map(Fixture::with_fault_injection) else { return };
    let seal = fixture.seal(|_| ());
    let kek = Kek::random();
    let sealed = wrapped(&seal, &kek).await;
    fixture.set_faults("C_Decrypt delay 400\n");
    let began = Instant::now();
    let (one, two) = tokio::join!(opens(&seal, &sealed, &kek), opens(&seal, &sealed, &kek));
    assert!(one && two);
    assert!(began.elapsed() >= Duration::from_millis(800), "one at a time: {:?}", began.elapsed());
    // A call that is cancelled halfway does not affect the next one.
    let dropped = tokio::time::timeout(Duration::from_millis(100), opens(&seal, &sealed, &kek)).await;
    assert!(dropped.is_err());
    fixture.set_faults("");
    assert!(opens(&seal, &sealed, &kek).await);
}

#[tokio::test]
async fn a_crashed_module_is_restarted() {
    let Some(fixture) = Fixture::new().map(Fixture::with_fault_injection) else { return };
    let seal = fixture.seal(|_| ());
    let kek = Kek::random();
    let sealed = wrapped(&seal, &kek).await;
    fixture.set_faults("C_Decrypt crash\n");
    let text = fault(&seal, &sealed).await;
    assert!(unavailable(&text).contains("signal 11"), "{text}");
    fixture.set_faults("");
    let deadline = Instant::now() + Duration::from_secs(10);
    while !opens(&seal, &sealed, &kek).await {
        assert!(Instant::now() < deadline, "the module was not restarted");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    // CKR_DEVICE_ERROR, _DEVICE_REMOVED, _SESSION_HANDLE_INVALID, _SESSION_COUNT, _OBJECT_HANDLE_INVALID.
    for code in ["0x30", "0x32", "0xB3", "0xB1", "0x82"] {
        fixture.set_faults(&format!("C_DecryptInit err {code}\nC_OpenSession err {code}\n"));
        unavailable(&fault(&seal, &sealed).await);
        fixture.set_faults("");
        assert!(opens(&seal, &sealed, &kek).await, "after {code}");
    }
}

#[tokio::test]
async fn the_token_provides_random_bytes() {
    let Some(fixture) = Fixture::new() else { return };
    let seal = fixture.seal(|_| ());
    let one = seal.random(32).await.unwrap().expect("SoftHSM has a generator");
    let two = seal.random(32).await.unwrap().expect("SoftHSM has a generator");
    assert_eq!((one.len(), two.len()), (32, 32));
    assert_ne!(*one, *two);
}

#[tokio::test]
async fn simultaneous_key_creation_is_detected() {
    let Some(fixture) = Fixture::new().map(Fixture::with_fault_injection) else { return };
    // With this delay, both seals look for a key before either of them creates one.
    fixture.set_faults("C_GenerateKey delay 2000\n");
    let (one, two) = (fixture.seal(|_| ()), fixture.seal(|_| ()));
    let made = tokio::join!(one.prepare(), two.prepare());
    assert!(made.0.is_err() || made.1.is_err(), "the second seal finds two keys");
    let fresh = fixture.seal(|_| ());
    match fresh.encrypt(&Kek::random(), b"aad").await {
        // SoftHSM may refuse one of two simultaneous writes. Then there is one key, and one caller
        // got an error.
        Ok(_) => assert_eq!(fresh.facts().await.unwrap().1.keys_with_label, 1),
        Err(refused) => assert!(needs_operator(&refused).contains("delete all but one"), "{refused}"),
    }
}

#[tokio::test]
async fn a_key_with_the_same_label_and_id_is_recognized() {
    let Some(fixture) = Fixture::new() else { return };
    let serial = fixture.token("zone-b");
    let mut seals = ["zone-a", "zone-b"].map(|label| {
        fixture.seal(|config| {
            config.token_label = Some(label.to_owned());
            config.key_id = Some(vec![7]);
        })
    });
    let kek = Kek::random();
    let sealed = wrapped(&seals[0], &kek).await;
    let others = wrapped(&seals[1], &kek).await;
    assert_eq!(sealed.key_id, others.key_id);
    let text = fault(&seals[1], &sealed).await;
    assert!(wrong_key(&text).contains("another one"), "{text}");
    assert!(opens(&seals[1], &others, &kek).await, "{serial}");
    seals.reverse();
    wrong_key(&fault(&seals[1], &others).await);
}

/// Id of the helper process that `parent` started.
fn helper_of(parent: u32) -> Option<u32> {
    let processes =
        fs::read_dir("/proc").unwrap().filter_map(|entry| entry.unwrap().file_name().into_string().ok());
    let mut pids = processes.filter_map(|name| name.parse().ok());
    pids.find(|pid| state_and_parent(*pid).is_some_and(|(_, of)| of == parent))
}

fn state_and_parent(pid: u32) -> Option<(char, u32)> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let (_, rest) = stat.rsplit_once(") ")?;
    let mut fields = rest.split(' ');
    Some((fields.next()?.chars().next()?, fields.next()?.parse().ok()?))
}

fn wait_for<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + Duration::from_secs(20);
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(Instant::now() < deadline, "no {what} in 20 s");
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn a_hung_helper_process_exits_with_its_parent() {
    let Some(fixture) = Fixture::new().map(Fixture::with_fault_injection) else { return };
    fixture.set_faults("C_Login hanglock\n");
    let secret = "pin-57121";
    let mut command = std::process::Command::new(fixture::BINARY);
    command.args(["hsm", "status", "-token-label=zone-a", "-timeout=60s"]);
    command
        .arg(format!("-lib={}", fixture.module.display()))
        .env("VAULT_HSM_PIN", secret)
        .env("BAO_STATIC_SEAL_CURRENT_KEY", format!("{secret:-<32}"))
        .env("OF_A_STANZA", secret);
    let mut parent = fixture.configure(&mut command).spawn().unwrap();
    let helper = wait_for("helper", || helper_of(parent.id()));
    wait_for("login", || (fixture.logins() > 0).then_some(()));
    for file in ["cmdline", "environ"] {
        // If this process cannot read the file, other users cannot read it either.
        let seen = fs::read(format!("/proc/{helper}/{file}")).unwrap_or_default();
        assert!(!seen.windows(secret.len()).any(|part| part == secret.as_bytes()), "the PIN is in {file}");
    }
    let limits = fs::read_to_string(format!("/proc/{helper}/limits")).unwrap();
    let core = limits.lines().find(|line| line.starts_with("Max core file size")).unwrap();
    assert_eq!(core.split_whitespace().nth(4), Some("0"), "{core}");
    parent.kill().unwrap();
    parent.wait().unwrap();
    // The process that inherits the helper may reap it late, so a zombie counts as ended.
    wait_for("end of the helper", || {
        state_and_parent(helper).is_none_or(|(state, _)| state == 'Z').then_some(())
    });
}

fn json(output: &std::process::Output) -> serde_json::Value {
    assert!(output.status.success(), "{output:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

#[tokio::test]
async fn hsm_commands_create_show_and_rotate_keys() {
    let Some(fixture) = Fixture::new() else { return };
    let bare = fixture.hsm("status", &[]);
    let shown = String::from_utf8_lossy(&bare.stdout).into_owned();
    assert_eq!(bare.status.code(), Some(1), "{bare:?}");
    assert!(shown.contains("zone-a") && shown.contains("keystead hsm init"), "{shown}");
    let made = json(&fixture.hsm("init", &["-format=json"]));
    assert_eq!(made["made"], true);
    let again = json(&fixture.hsm("init", &["-format=json"]));
    assert_eq!((&again["made"], &again["key"]), (&false.into(), &made["key"]));
    let seal = fixture.seal(|config| config.generate_key = false);
    let kek = Kek::random();
    let old = seal.encrypt(&kek, b"aad").await.unwrap();
    assert_eq!(made["key"], old.key_id.as_str());
    let rotated = json(&fixture.hsm("rotate-key", &["-format=json"]));
    assert_ne!(rotated["key"], made["key"]);
    // An open seal uses the new key for encryption and still decrypts with the old one.
    assert_eq!(rotated["key"], seal.encrypt(&kek, b"aad").await.unwrap().key_id.as_str());
    assert!(opens(&seal, &old, &kek).await);
    let status = json(&fixture.hsm("status", &["-format=json"]));
    let only = &status[0];
    assert_eq!((&only["key"], &only["keys_of_label"]), (&rotated["key"], &2.into()));
    assert_eq!((&only["mechanism"], &only["never_left_token"]), (&"CKM_AES_GCM".into(), &true.into()));
    assert!(only["round_trip_us"].as_u64().is_some_and(|us| us > 0), "{only}");
}

#[tokio::test]
async fn hsm_commands_read_the_configuration_file() {
    let Some(fixture) = Fixture::new().map(Fixture::with_fault_injection) else { return };
    let file = fixture.path("vault.hcl");
    let data = fixture.path("data");
    let text = |pin: &str| {
        format!(
            "storage \"raft\" {{\n path = \"{}\"\n}}\nlistener \"tcp\" {{\n tls_disable = 1\n}}\n\
             seal \"pkcs11\" {{\n name = \"a\"\n lib = \"{}\"\n token_label = \"zone-a\"\n pin = \"{pin}\"\n}}\n",
            data.display(),
            fixture.module.display()
        )
    };
    let run = |command: &str, more: &[&str]| {
        let config = format!("-config={}", file.display());
        fixture.run(std::process::Command::new(fixture::BINARY).args(["hsm", command, &config]).args(more))
    };
    fs::write(&file, text(fixture::PIN)).unwrap();
    assert_eq!(json(&run("init", &["-format=json"]))["seal"], "a");
    fs::write(&file, text("9999")).unwrap();
    let logins = fixture.logins();
    for _ in 0..3 {
        let refused = run("status", &[]);
        let why = String::from_utf8_lossy(&refused.stderr).into_owned();
        assert_eq!(refused.status.code(), Some(2), "{refused:?}");
        assert!(why.contains("refused-pin-a") && !why.contains("9999"), "{why}");
    }
    assert_eq!(fixture.logins(), logins + 1, "a wrong PIN is tried once");
    assert_eq!(run("status", &["-retry-pin"]).status.code(), Some(2));
    assert_eq!(fixture.logins(), logins + 2);
    fs::write(&file, text(fixture::PIN)).unwrap();
    assert_eq!(run("status", &[]).status.code(), Some(2), "no PIN is tried automatically");
    assert_eq!(json(&run("status", &["-format=json", "-retry-pin"]))[0]["seal"], "a");
    assert_eq!(json(&run("status", &["-format=json"]))[0]["seal"], "a");
    let unknown = run("init", &["-seal=b"]);
    assert!(String::from_utf8_lossy(&unknown.stderr).contains("\"b\""), "{unknown:?}");
    let bad = run("status", &["-slot=x"]);
    assert!(String::from_utf8_lossy(&bad.stderr).contains("-slot"), "{bad:?}");
}

#[test]
fn the_hsm_helper_is_not_a_public_command() {
    let by_hand = std::process::Command::new(fixture::BINARY)
        .arg("hsm-helper")
        .stdin(std::process::Stdio::null())
        .output()
        .unwrap();
    assert_eq!(by_hand.status.code(), Some(1), "{by_hand:?}");
    let help = std::process::Command::new(fixture::BINARY).arg("-help").output().unwrap();
    assert!(!String::from_utf8_lossy(&help.stdout).contains("hsm-helper"));
}
