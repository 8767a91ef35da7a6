//! Runs fuzz targets. Each target is a test beside the decoder that it attacks, named `fuzz_*`.
//!
//! Random bytes rarely pass the first length or checksum of a format. So inputs are valid samples
//! that a random *program* modifies ([`mutate`]). A target can run in two ways, both with a stable
//! compiler:
//!
//! - as an ordinary test, with random programs, for one second or `BOLERO_RANDOM_TEST_TIME_MS`;
//! - guided by code coverage: `tests/fuzz/guided 60 state_rows`. It saves failing inputs in
//!   `__fuzz__/<test>/crashes` beside the test. The ordinary test then runs them first.
//!
//! A failure prints the input in hex and the seed. `BOLERO_RANDOM_SEED` repeats it.

pub mod mutate;

use std::{
    cell::Cell,
    panic::RefUnwindSafe,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

pub use bolero;
use rustix::time::{ClockId, clock_gettime};

/// Maximum memory that a decoder may allocate for one fuzz input.
#[derive(Debug, Clone, Copy)]
pub struct Bounds {
    /// Maximum allocated bytes for an empty input.
    pub base_bytes: u64,
    /// Additional bytes for each byte of input.
    pub bytes_per_byte: u64,
}

/// Maximum CPU time for one input, in a build without optimisation.
const CPU_LIMIT: Duration = Duration::from_secs(2);

/// Runs a closure on variations of valid inputs: `check!(samples, bounds, |bytes| ..)`.
///
/// `samples` is a `Vec<Vec<u8>>` of valid inputs. The closure panics if a property is violated.
#[macro_export]
macro_rules! check {
    ($samples:expr, $bounds:expr, $property:expr) => {
        $crate::run($crate::bolero::check!(), $samples, $bounds, $property)
    };
}

/// bolero's fuzz target for byte strings, which `bolero::check!` creates.
pub type Target =
    bolero::TestTarget<bolero::ByteSliceGenerator, bolero::DefaultEngine, bolero::BorrowedInput>;

/// Tests that `property` does not panic on random variations of `samples`, nor exceeds `bounds`.
/// Tests call it through the macro [`check!`](crate::check).
#[allow(unreachable_code)] // engines with code coverage do not return
pub fn run(target: Target, samples: Vec<Vec<u8>>, bounds: Bounds, property: impl Fn(&[u8]) + RefUnwindSafe) {
    assert!(!samples.is_empty(), "a target needs at least one valid sample");
    for sample in &samples {
        within(bounds, sample, &property);
    }
    let ran = AtomicU64::new(0);
    target.for_each(|program: &[u8]| {
        let input = mutate::run(program, &samples);
        let failing = bolero::with_context(|context| context.run_phase == bolero::RunPhase::Failure);
        if failing == Some(true) {
            bolero::on_failure({
                let input = input.clone();
                move || eprintln!("the input, {} bytes: {}", input.len(), hex::encode(&input))
            });
        }
        within(bounds, &input, &property);
        ran.fetch_add(1, Ordering::Relaxed);
    });
    eprintln!("{} inputs", ran.load(Ordering::Relaxed));
}

/// Runs the property on one input, and checks its memory and CPU time.
pub fn within(bounds: Bounds, input: &[u8], property: &impl Fn(&[u8])) {
    let before = cpu_time();
    let ran = Cell::new(false);
    let used = allocation_counter::measure(|| {
        property(input);
        ran.set(true);
    });
    let took = cpu_time().saturating_sub(before);
    assert!(ran.get(), "the allocator ran the property");
    let allowed = bounds.base_bytes + bounds.bytes_per_byte * input.len() as u64;
    assert!(
        used.bytes_max <= allowed,
        "{} bytes of input took {} bytes of memory, {allowed} are allowed",
        input.len(),
        used.bytes_max
    );
    assert!(took <= CPU_LIMIT, "{} bytes of input took {took:?}", input.len());
}

/// Returns the CPU time of this thread, which does not depend on the load of the machine.
fn cpu_time() -> Duration {
    let now = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(now.tv_sec.unsigned_abs(), u32::try_from(now.tv_nsec).unwrap_or(0))
}
