//! Shell completion in a real bash, with names from a running daemon.

use vswitch_tests::Lab;
use vswitch_tests::terminal::Terminal;

/// Ctrl-U, which deletes the line.
const DELETE_LINE: &str = "\x15";

#[test]
fn bash_completes_names_that_exist() {
    let lab = Lab::new();
    lab.ok(&["network", "create", "website"]);
    lab.ok(&["network", "create", "--wire", "cable"]);
    lab.ok(&["network", "connect", "--interface=up0", "cable", "host"]);
    lab.run_idle("database", &[]);
    lab.ok(&["create", "--name=dormant", "--", "true"]);
    std::fs::write(lab.path("/tmp/dollars.env"), "A=1").unwrap();
    let mut bash = Terminal::spawn(&lab, &["bash", "--norc", "--noprofile", "-i"]);
    bash.type_keys("cd /tmp; PATH=/mnt:$PATH; source <(vswitchctl completion bash); echo rea''dy\n");
    bash.wait_for("ready\r\n");
    for (typed, completed) in [
        // `start` offers only the stopped container, and `stop` only the running one.
        ("start d", "start dormant "),
        ("container stop d", "container stop database "),
        ("network connect web", "network connect website "),
        ("run --network=web", "--network=website "),
        ("run --net container:d", "container:database "),
        ("ps --filter status=ex", "status=exited "),
        ("link down ho", "link down host:up0 "),
        ("ps --fi", "ps --filter "),
        ("run --env-file dol", "--env-file dollars.env "),
        ("-H /tmp/nothing.sock logs --sin", "logs --since "),
    ] {
        bash.type_keys(&format!("{DELETE_LINE}vswitchctl {typed}\t"));
        bash.wait_for(completed);
    }
    // Without a daemon, there are no completions and no error message.
    bash.type_keys(&format!("{DELETE_LINE}vswitchctl -H /tmp/nothing.sock stop d\tx; echo en''d\n"));
    bash.wait_for("stop d\u{7}x; echo");
}
