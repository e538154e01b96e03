//! Runs example tests through `tests/pass` and `tests/runner`, and checks how they are counted.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::process::Command;

mod examples {
    #[test]
    #[ignore = "an example"]
    fn fails() {
        assert!(std::env::var_os("RUNS_EXAMPLES").is_none());
    }

    mod needy {
        vswitch_needs::needs!(Missing("a unicorn"); except &["exempt"]);

        #[test]
        #[ignore = "an example"]
        fn inherits() {
            super::fails();
        }

        #[test]
        #[ignore = "an example"]
        fn exempt() {}
    }
}

/// Returns whether the run succeeded, and the last line of its summary. `may_lack` enables CI's rule for skipped tests.
fn run(filter: &str, may_lack: Option<&str>) -> (bool, String) {
    let script = r#"
        dir=$(mktemp -d); trap 'rm -rf "$dir"' EXIT
        [ $# = 1 ] || { export TEST_MAY_LACK=$dir/list; echo "$2" >"$dir/list"; }
        RUNS_EXAMPLES=yes ../pass "$dir" examples ../runner "$0" --include-ignored "$1" && ../pass "$dir""#;
    let mut command = Command::new("bash");
    command.args(["-c", script]).arg(std::env::current_exe().unwrap()).arg(filter).args(may_lack);
    let output = command.env_remove("NEXTEST").env_remove("TEST_MAY_LACK").output().unwrap();
    (output.status.success(), String::from_utf8(output.stdout).unwrap().lines().last().unwrap().into())
}

#[test]
fn failed_test_fails_the_run() {
    assert_eq!(run("examples::", None), (false, "1 passed, 1 failed, 1 skipped".into()));
}

#[test]
fn unmet_need_fails_only_in_ci_and_only_if_it_is_not_listed() {
    for may_lack in [None, Some("a unicorn")] {
        assert_eq!(run("needy::", may_lack), (true, "1 passed, 0 failed, 1 skipped".into()));
    }
    assert_eq!(run("needy::", Some("a dragon")), (false, "1 passed, 1 failed, 0 skipped".into()));
}
