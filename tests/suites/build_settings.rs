//! Checks the release profile and the list of make targets.

use std::fs;
use std::process::Command;

use vswitch_needs::Need;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

fn read(file: &str) -> String {
    fs::read_to_string(format!("{ROOT}/{file}")).unwrap()
}

fn run(program: &str, arguments: &str) -> String {
    let output = Command::new(program).args(arguments.split(' ')).current_dir(ROOT).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// The daemon would reuse such a crate's unoptimized instances of generic functions, including those of `Vec` and `String`.
#[test]
fn released_daemon_has_no_unoptimized_dependency() {
    let manifest = read("Cargo.toml");
    let (_, rest) = manifest.split_once("[profile.release.package]").unwrap();
    let settings = rest.lines().take_while(|line| !line.starts_with('['));
    let unoptimized: Vec<&str> = settings.filter_map(|line| line.strip_suffix(".opt-level = 0")).collect();
    assert!(!unoptimized.is_empty());

    let tree = run(env!("CARGO"), "tree --frozen --package vswitchd --edges normal --prefix none");
    let dependencies: Vec<&str> = tree.lines().filter_map(|line| line.split(' ').next()).collect();
    assert!(dependencies.contains(&"vswitch-datapath"), "{tree}");

    for name in unoptimized {
        assert!(!dependencies.contains(&name), "vswitchd depends on {name}, which is not optimized");
    }
}

#[test]
fn make_lists_each_target_once_and_user_targets_first() {
    Need::Installed("make").require();

    let help = run("make", "--no-print-directory");
    let mut listed: Vec<&str> =
        help.lines().filter_map(|line| line.strip_prefix("  make ")?.split(' ').next()).collect();
    assert_eq!(listed[..8], ["demo", "test", "deb", "rpm", "tarball", "build", "install", "uninstall"]);

    let makefile = read("Makefile");
    let mut described: Vec<&str> =
        makefile.lines().filter_map(|line| Some(line.split_once(": ## ")?.0)).collect();
    listed.sort_unstable();
    described.sort_unstable();
    assert_eq!(listed, described);
}
