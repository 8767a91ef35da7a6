//! The `keystead` program at the next feature level. The test of a rolling upgrade installs it.

fn main() {
    #[cfg(debug_assertions)]
    keystead::set_feature_level_for_tests(keystead_raft::FEATURE_LEVEL + 1);
    std::process::exit(keystead::cli::main(std::env::args_os().collect()));
}
