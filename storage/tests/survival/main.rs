//! Crash tests of the storage: acknowledged operations survive, and others take effect completely
//! or not at all.
//!
//! The storage runs in a process of its own, under a library that fails its system calls or records
//! them. After a fault, or on a disk image of a simulated power failure, another process opens the
//! data directory and compares it with what was acknowledged.

mod faulted;
mod hanging;
mod images;
mod model;
mod processes;
mod reader;
mod script;
mod writer;

use faulted::{FAULTS, Plan, STEPS, UNTOUCHED, UNTOUCHED_ON_SLED};
use images::Run;
use keystead_storage::LogEngineName;
use processes::{Child, Role};

fn long() -> bool {
    std::env::var_os("KEYSTEAD_TESTS_LONG").is_some()
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

/// Not a test: the other tests start this program again with a role.
#[test]
#[ignore = "the other tests run it in processes of their own"]
fn a_process_with_a_role() {
    processes::play();
}

#[test]
#[ignore = "tests/run --all: takes long"]
fn a_disk_fault_at_any_point_loses_nothing() {
    assert_eq!(faults(LogEngineName::Segments), UNTOUCHED, "these faults had no effect");
}

#[test]
fn a_disk_fault_loses_nothing_on_sled() {
    if let Some(text) = variable("SURVIVAL_PLAN") {
        eprintln!("the fault had an effect: {}", Plan::parse(&text).run().expect("survives"));
        return;
    }
    assert_eq!(faults(LogEngineName::Sled), UNTOUCHED_ON_SLED, "these faults had no effect");
}

/// Number of points in a step at which the disk fails.
fn points(step: &str, fault: &str) -> u64 {
    match (step, fault) {
        // At the end of an install there are two trees, and only one is valid.
        ("install", "failed-sync") => 25,
        ("apply", "full") => 12,
        // An append can create a segment of the log, in several steps.
        ("append", _) => 4,
        _ => 2,
    }
}

/// Lets the disk fail at several points of each step. Returns the combinations without effect.
fn faults(engine: LogEngineName) -> Vec<(&'static str, &'static str)> {
    let (mut bad, mut untouched) = (Vec::new(), Vec::new());
    let mut struck = 0;
    for (step, fault) in STEPS.iter().flat_map(|step| FAULTS.map(|fault| (*step, fault))) {
        for nth in 0..if long() { u64::MAX } else { points(step, fault) } {
            let plan = Plan { engine, step: step.into(), fault: fault.into(), nth, healed: nth % 2 == 1 };
            match plan.run() {
                Ok(true) => struck += 1,
                Ok(false) => {
                    untouched.extend((nth == 0).then_some((step, fault)));
                    break;
                }
                Err(why) => {
                    bad.push(format!("{}: {why}", plan.text()));
                    break;
                }
            }
        }
    }
    eprintln!("{struck} faults");
    assert!(bad.is_empty(), "{} of {struck}:\n{}", bad.len(), bad.join("\n"));
    assert!(struck > 0, "no fault had an effect");
    untouched
}

#[test]
fn a_hanging_disk_is_detected_at_any_point() {
    hang(LogEngineName::Segments);
}

#[test]
fn a_hanging_disk_is_detected_on_sled() {
    hang(LogEngineName::Sled);
}

fn hang(engine: LogEngineName) {
    let base = processes::base().expect("a directory");
    let faults = processes::watched(base.path()).expect("faults");
    let variables = [("SURVIVAL_ENGINE", engine.to_string())];
    let waiter = Child::start(Role::Waiter, base.path(), &variables, Some(&faults)).expect("a waiter");
    let report = waiter.report().expect("it is detected");
    eprintln!("{report}");
}

#[test]
fn a_power_failure_at_any_point_loses_nothing() {
    power_failures(LogEngineName::Segments);
}

#[test]
fn a_power_failure_loses_nothing_on_sled() {
    power_failures(LogEngineName::Sled);
}

fn power_failures(engine: LogEngineName) {
    let all = variable("KEYSTEAD_TESTS_ALL").is_some();
    let (runs, images) = if long() { (20, 250) } else { (if all { 2 } else { 1 }, 150) };
    let seed = variable("SURVIVAL_SEED").map(|seed| seed.parse().expect("a number"));
    let seeds = seed.map_or(1..=runs, |seed| seed..=seed);
    let first = *seeds.start();
    let (mut opened, mut unsafe_images, mut bad) = (0, 0, Vec::new());
    for seed in seeds {
        let run = Run::new(seed, engine).expect("a writer");
        let places = run.places(images, long() && seed == first);
        let findings = run.images(places, None, usize::MAX).expect("images");
        opened += findings.images;
        unsafe_images += findings.unsafe_images;
        bad.extend(findings.bad);
    }
    eprintln!("{opened} images, {unsafe_images} of them with something to lose");
    assert!(bad.is_empty(), "{} of {opened} images:\n{}", bad.len(), bad.join("\n"));
    assert!(unsafe_images > opened / 3, "only {unsafe_images} of {opened} had anything to lose");
}

#[test]
fn a_disk_that_ignores_syncs_loses_data() {
    for (engine, files) in [
        (LogEngineName::Segments, "/data/log/"),
        (LogEngineName::Segments, "/data/state/"),
        (LogEngineName::Sled, "/data/log/"),
    ] {
        let run = Run::new(1, engine).expect("a writer");
        let findings = run.images(run.places(100, false), Some(files), 1).expect("images");
        assert!(!findings.bad.is_empty(), "{} images without a sync of {files} were good", findings.images);
    }
}
