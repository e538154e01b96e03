//! Runs example tests through `tests/pass` and `tests/runner`, and checks how they are counted.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::process::Command;

mod examples {
    #[test]
    #[ignore = "an example"]
    fn fails() {
        assert!(std::env::var_os("RUNS_EXAMPLES").is_none());
    }

    #[test]
    #[ignore = "an example"]
    fn flaky() {
        if let Some(mark) = std::env::var_os("FAILS_UNLESS_EXISTS") {
            assert!(std::fs::File::create_new(mark).is_err());
        }
    }

    mod needy {
        vswitch_needs::needs!(Missing("a unicorn"));

        #[test]
        #[ignore = "an example"]
        fn inherits() {
            super::fails();
        }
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
        assert_eq!(run("needy::", may_lack), (true, "0 passed, 0 failed, 1 skipped".into()));
    }
    assert_eq!(run("needy::", Some("a dragon")), (false, "0 passed, 1 failed, 0 skipped".into()));
}

#[test]
fn a_retry_names_a_flaky_test_and_does_not_excuse_a_failing_one() {
    let script = r#"
        dir=$(mktemp -d); trap 'rm -rf "$dir"' EXIT
        export RUNS_EXAMPLES=yes FAILS_UNLESS_EXISTS=$dir/mark
        ../pass "$dir" examples ../runner "$0" --include-ignored "$1" >/dev/null; ../pass "$dir" --retry; ../pass "$dir""#;
    for (filter, summary) in
        [("examples::flaky", "1 passed, 0 failed"), ("examples::f", "1 passed, 1 failed")]
    {
        let mut command = Command::new("bash");
        command.args(["-c", script]).arg(std::env::current_exe().unwrap()).arg(filter);
        let output = command.env_remove("NEXTEST").env_remove("TEST_MAY_LACK").output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        assert!(text.contains("FLAKY   examples::flaky failed at first") && text.contains(summary), "{text}");
        assert_eq!(output.status.success(), summary.ends_with("0 failed"), "{text}");
    }
}

#[test]
fn a_retry_does_not_excuse_a_pass_that_ended_early() {
    let script = r#"
        dir=$(mktemp -d); trap 'rm -rf "$dir"' EXIT
        ../pass "$dir" examples bash -c "mkdir $dir/mark && { $1; }; $2" "$0" >/dev/null
        ../pass "$dir" --retry; ../pass "$dir""#;
    let timeout = "echo 'TIMEOUT [ 1.0s] (2/8) suites slow'";
    let interrupted =
        format!("{timeout}; echo 'Summary [ 2.0s] 2/8 tests run: 1 passed, 1 timed out'; exit 100");
    let killed = format!("{timeout}; kill -KILL $$");
    let crashed = "echo 'test slow ... FAILED'; echo 'test result: FAILED. 0 passed; 1 failed'; exit 101";

    for (runner, first_run, retry, summary) in [
        ("nextest", interrupted.as_str(), "exit 0", "2 passed, 6 failed"),
        ("nextest", killed.as_str(), "exit 0", "0 passed, 1 failed"),
        ("cargo", crashed, "echo 'test slow ... ok'; exit 101", "0 passed, 1 failed"),
    ] {
        let mut command = Command::new("bash");
        command.args(["-c", script, runner, first_run, retry]);
        let output = command.env_remove("TEST_MAY_LACK").output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        assert!(text.contains(summary) && !output.status.success(), "{first_run}: {text}");
    }
}
