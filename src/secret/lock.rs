//! Heap memory that is never swapped to disk, and other protections of a process with secrets.
#![allow(unsafe_code)] // for mlock, munlock and pre_exec; nothing here dereferences an address

use std::collections::HashMap;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use rustix::param::page_size;
use zeroize::ZeroizeOnDrop;

static MLOCK_ENABLED: AtomicBool = AtomicBool::new(true);
static MLOCK_FAILURES: AtomicU64 = AtomicU64::new(0);

/// Number of [`Locked`] values on each locked page, by page address.
///
/// `mlock` does not nest: a single `munlock` unlocks a page. So only the last value on a page may
/// unlock it.
static LOCKED_PAGES: LazyLock<Mutex<HashMap<usize, usize>>> = LazyLock::new(|| Mutex::new(HashMap::new()));

/// Makes the kernel kill the program of `command` when the thread that starts it has ended.
pub fn end_with_parent(command: &mut Command) {
    use rustix::process::{Signal, getpid, getppid, set_parent_process_death_signal};
    let parent = getpid();
    let in_child = move || {
        set_parent_process_death_signal(Some(Signal::KILL))?;
        // The parent may have ended before that call.
        if getppid() == Some(parent) { Ok(()) } else { Err(rustix::io::Errno::SRCH.into()) }
    };
    // SAFETY: The closure makes two system calls. It takes no lock and allocates nothing.
    unsafe { command.pre_exec(in_child) };
}

/// Enables or disables memory locking for new values (`disable_mlock` in the configuration).
pub fn set_mlock(enabled: bool) {
    MLOCK_ENABLED.store(enabled, Ordering::Relaxed);
}

/// Returns how often memory could not be locked, usually because of `RLIMIT_MEMLOCK`.
///
/// The server continues without locked memory, but warns the operator.
#[must_use]
pub fn mlock_failures() -> u64 {
    MLOCK_FAILURES.load(Ordering::Relaxed)
}

/// Whether this process may lock 16 pages, enough for the keys of a vault.
#[must_use]
pub fn can_lock() -> bool {
    let buffer = vec![0_u8; 16 * page_size()];
    let before = mlock_failures();
    drop(Pages::lock(buffer.as_ptr().addr(), buffer.len()));
    mlock_failures() == before
}

/// Disables core dumps of this process, and access by debuggers of the same user.
///
/// The nodes of a partition drill keep that access: see [`keystead_drill::INSPECTABLE_VARIABLE`].
///
/// # Errors
/// The error of the operating system. Callers only warn, because a sandbox may forbid the calls.
pub fn disable_core_dumps() -> io::Result<()> {
    use rustix::process::{Resource, Rlimit, setrlimit};
    setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) })?;
    #[cfg(target_os = "linux")]
    if std::env::var_os(keystead_drill::INSPECTABLE_VARIABLE).is_none() {
        rustix::process::set_dumpable_behavior(rustix::process::DumpableBehavior::NotDumpable)?;
    }
    Ok(())
}

/// As [`disable_core_dumps`], but on Linux without effect on a program that replaces this process.
/// That program would inherit a resource limit, and could not raise it again.
///
/// # Errors
/// The error of the operating system.
pub fn disable_core_dumps_until_exec() -> io::Result<()> {
    #[cfg(target_os = "linux")]
    if rustix::process::set_dumpable_behavior(rustix::process::DumpableBehavior::NotDumpable).is_ok() {
        return Ok(());
    }
    disable_core_dumps()
}

/// A value in locked heap memory that never moves.
/// It is zeroized on drop, before the memory is unlocked.
///
/// If locking fails, the value is still usable. [`mlock_failures`] counts it.
pub struct Locked<T: ZeroizeOnDrop> {
    // The drop order matters: the value is zeroized while its pages are still locked.
    value: Box<T>,
    _pages: Pages,
}

impl<T: ZeroizeOnDrop> Locked<T> {
    /// Moves `value` to the heap and locks its memory.
    ///
    /// The move can leave a copy on the stack. So create keys empty and fill them with
    /// [`Locked::expose_mut`].
    pub fn new(value: T) -> Self {
        let value = Box::new(value);
        let pages = Pages::lock(std::ptr::from_ref::<T>(&value).addr(), size_of::<T>());
        Self { value, _pages: pages }
    }

    /// Returns the value.
    pub fn expose(&self) -> &T {
        &self.value
    }

    /// Returns the value mutably, so that a key can be filled in place.
    pub fn expose_mut(&mut self) -> &mut T {
        &mut self.value
    }
}

/// The locked pages of a value. Dropping it unlocks those that no other value uses.
struct Pages {
    first: usize,
    count: usize,
}

impl Pages {
    fn lock(address: usize, len: usize) -> Self {
        if len == 0 || !MLOCK_ENABLED.load(Ordering::Relaxed) {
            return Self { first: 0, count: 0 };
        }
        let size = page_size();
        let first = address / size * size;
        let mut held = Self { first, count: 0 };
        let mut pages = LOCKED_PAGES.lock();
        for page in (first..address + len).step_by(size) {
            // Also if another value has locked the page: that value may just have been freed, and
            // the page unmapped and mapped again since. SAFETY: a live allocation is on this page,
            // so it is mapped. Locking changes neither its content nor its protection.
            if unsafe { rustix::mm::mlock(page as *mut _, size) }.is_err() {
                MLOCK_FAILURES.fetch_add(1, Ordering::Relaxed);
                break;
            }
            *pages.entry(page).or_insert(0) += 1;
            held.count += 1;
        }
        held
    }
}

impl Drop for Pages {
    fn drop(&mut self) {
        if self.count == 0 {
            return;
        }
        let size = page_size();
        let mut pages = LOCKED_PAGES.lock();
        for page in (0..self.count).map(|n| self.first + n * size) {
            let holders =
                pages.get_mut(&page).expect("a locked page is in the table until its last value is dropped");
            *holders -= 1;
            if *holders == 0 {
                pages.remove(&page);
                // SAFETY: as for `mlock`. The allocator may have unmapped the page after it freed
                // the value. The call then fails with ENOMEM, which can be ignored: an unmapped
                // page is not locked.
                let _ = unsafe { rustix::mm::munlock(page as *mut _, size) };
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use zeroize::Zeroizing;

    /// Counts drops, because safe code cannot read freed memory.
    struct Witness<'a>(&'a AtomicU64, [u8; 16]);
    impl Drop for Witness<'_> {
        fn drop(&mut self) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }
    impl ZeroizeOnDrop for Witness<'_> {}

    #[test]
    fn value_is_dropped_once() {
        let drops = AtomicU64::new(0);
        let locked = Locked::new(Witness(&drops, [7; 16]));
        assert_eq!(locked.expose().1, [7; 16]);
        assert_eq!(drops.load(Ordering::Relaxed), 0);
        drop(locked);
        assert_eq!(drops.load(Ordering::Relaxed), 1);
    }

    #[test]
    fn shared_page_is_unlocked_with_its_last_value() {
        // This test owns the address range, so that other tests cannot change the counts.
        let buffer = vec![0_u8; 3 * page_size()];
        let page = buffer.as_ptr().addr().div_ceil(page_size()) * page_size();
        let failures = mlock_failures();
        let one = Pages::lock(page + 8, 32);
        if one.count == 0 {
            assert!(mlock_failures() > failures, "the failure is counted");
            return;
        }
        let two = Pages::lock(page + page_size() - 4, 8);
        assert_eq!(two.count, 2, "a value on two pages locks both");
        let holders = |page: usize| LOCKED_PAGES.lock().get(&page).copied();
        assert_eq!(holders(page), Some(2));
        drop(two);
        assert_eq!(holders(page), Some(1));
        assert_eq!(holders(page + page_size()), None);
        #[cfg(target_os = "linux")]
        assert!(kernel_holds(page) && !kernel_holds(page + page_size()));
        drop(one);
        assert_eq!(holders(page), None);
        #[cfg(target_os = "linux")]
        assert!(!kernel_holds(page));

        set_mlock(false);
        let unlocked = Pages::lock(page + 8, 32);
        set_mlock(true);
        assert_eq!((unlocked.count, holders(page)), (0, None));
    }

    /// Returns whether the kernel lists the page as locked ("lo").
    #[cfg(target_os = "linux")]
    fn kernel_holds(page: usize) -> bool {
        let maps = std::fs::read_to_string("/proc/self/smaps").unwrap();
        let mut inside = false;
        for line in maps.lines() {
            let range = line.split(' ').next().unwrap().split_once('-');
            let hex = |text| usize::from_str_radix(text, 16).ok();
            if let Some((start, end)) = range.and_then(|(start, end)| Some((hex(start)?, hex(end)?))) {
                inside = (start..end).contains(&page);
            } else if inside && line.starts_with("VmFlags:") {
                return line.split(' ').any(|flag| flag == "lo");
            }
        }
        panic!("the page is mapped");
    }

    #[test]
    fn core_dumps_can_be_disabled() {
        use rustix::process::{Resource, getrlimit};
        disable_core_dumps().unwrap();
        let limit = getrlimit(Resource::Core);
        assert_eq!((limit.current, limit.maximum), (Some(0), Some(0)));
        #[cfg(target_os = "linux")]
        assert_eq!(
            rustix::process::dumpable_behavior().unwrap(),
            rustix::process::DumpableBehavior::NotDumpable
        );
    }

    #[test]
    fn value_can_be_filled_in_place() {
        let mut locked = Locked::new(Zeroizing::new([0_u8; 32]));
        let before = std::ptr::from_ref(locked.expose()).addr();
        locked.expose_mut().fill(9);
        assert_eq!(**locked.expose(), [9; 32]);
        assert_eq!(std::ptr::from_ref(locked.expose()).addr(), before);
    }
}
