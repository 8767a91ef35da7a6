//! Safety mechanisms that a test can switch off, to prove that the test which covers them fails
//! without them.
//!
//! This needs a development build and the environment variable `KEYSTEAD_TESTS_SAFETY_OFF`.
//! In a release build the mechanisms are always on, at no cost.

/// Safety mechanism that a test can switch off, to prove that another test would notice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Safety {
    /// A leader answers reads only while it holds its lease.
    LeaseCheck,
    /// Reads of several records are validated before they are answered.
    ReadValidation,
    /// A repeated request takes effect once.
    RequestDedup,
}

impl Safety {
    /// Whether a test has switched this mechanism off. Always `false` in a release.
    #[cfg(debug_assertions)]
    pub fn is_off(self) -> bool {
        use std::sync::OnceLock;
        static OFF: OnceLock<Option<Safety>> = OnceLock::new();
        let off = OFF.get_or_init(|| match std::env::var("KEYSTEAD_TESTS_SAFETY_OFF").as_deref() {
            Ok("lease-check") => Some(Self::LeaseCheck),
            Ok("read-validation") => Some(Self::ReadValidation),
            Ok("request-dedup") => Some(Self::RequestDedup),
            Ok(other) => panic!("KEYSTEAD_TESTS_SAFETY_OFF: unknown safety {other}"),
            Err(_) => None,
        });
        *off == Some(self)
    }

    /// Whether a test has switched this mechanism off. Always `false` in a release.
    #[cfg(not(debug_assertions))]
    #[inline(always)]
    pub fn is_off(self) -> bool {
        false
    }
}
