//! The `keystead` program at feature level 1. Upgrade tests use it as the previous release.

fn main() {
    #[cfg(debug_assertions)]
    keystead::set_feature_level_for_tests(1);
    std::process::exit(keystead::cli::main(std::env::args_os().collect()));
}
