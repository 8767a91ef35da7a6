//! Keys that never leave the vault: the transit engine with real clients, faults and hostile input.

mod hsm;
