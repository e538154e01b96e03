//! Filtering logs, events and containers by time.

use vswitch_tests::Lab;

#[test]
fn logs_events_and_containers_are_chosen_by_time() {
    let lab = Lab::new();
    lab.ok(&["run", "--name=c", "--label=tier=front", "--", "echo", "x"]);
    for _ in 0..2 {
        lab.ok(&["start", "c"]);
        lab.ok(&["wait", "c"]);
    }
    let log = lab.ok(&["logs", "-t", "c"]);
    let lines: Vec<&str> = log.lines().collect();
    let times: Vec<&str> = lines.iter().map(|line| line.trim_end_matches(" x")).collect();
    assert_eq!(lines.len(), 3, "{log}");
    for (choice, expected) in [
        (&["--since", times[1]][..], &lines[1..]),
        (&["--until", times[1]], &lines[..2]),
        (&["--since", times[1], "--until", times[1], "-f"], &lines[1..2]),
        (&["-n2", "--until", times[1]], &lines[1..2]),
        (&["--since=1h"], &lines),
        (&["--until=1h"], &[]),
    ] {
        let shown = lab.ok(&[&["container", "logs", "-t", "c"], choice].concat());
        assert_eq!(shown.lines().collect::<Vec<_>>(), expected, "{choice:?}");
    }

    let past = ["events", "--since=1h", "--until=0s", "--format={{.Action}} {{.Actor.Attributes.name}}"];
    let events = |filters: &[&str]| lab.ok(&[&past[..], filters].concat());
    assert_eq!(events(&["-f", "container=c", "-f", "event=die"]), "die c\n".repeat(3));
    assert_eq!(events(&["-f", "label=tier=front", "-f", "event=create"]), "create c\n");
    assert_eq!(events(&["-f", "label=tier=back"]), "");

    lab.run_idle("runs", &[]);
    lab.ok(&["create", "--name=last", "--", "true"]);
    let names = |arguments: &[&str]| lab.ok(&[&["ps", "--format={{.Names}}"], arguments].concat());
    assert_eq!((names(&["-l"]), names(&["-n", "2"])), ("last\n".into(), "last\nruns\n".into()));
    assert_eq!((names(&[]), names(&["-n0"])), ("runs\n".into(), "runs\n".into()));
    assert_eq!(names(&["-n1", "--filter=name=^c$"]), "c\n");

    lab.ok(&["network", "create", "unused"]);
    let removed = lab.ok(&["container", "prune", "-f", "--filter=label=tier"]);
    assert!(removed.starts_with("Deleted Containers:\n") && removed.lines().count() == 3, "{removed}");
    let removed = lab.ctl_with_input(&["system", "prune"], b"y\n");
    assert!(removed.stdout.ends_with("Deleted Networks:\nunused\n\n"), "{removed:?}");
    assert_eq!(names(&["-a"]), "runs\n");
}

#[test]
fn a_name_that_is_near_is_suggested() {
    let lab = Lab::with_idle(&["database"]);
    lab.ok(&["network", "create", "website"]);
    for (arguments, suggestion) in [
        (&["stop", "databaes"][..], "no such container: databaes (did you mean database?)"),
        (&["network", "rm", "webiste"], "network webiste (did you mean website?) not found"),
        (&["inspect", "webiste"], "no such object: webiste (did you mean website?)"),
        (&["inspect", "--type=container", "website"], "no such container: website: see"),
        (&["stop", "cache"], "no such container: cache: see"),
    ] {
        let said = lab.ctl(arguments);
        assert!(said.code == 3 && said.stderr.contains(suggestion), "{arguments:?}: {said:?}");
    }
}
