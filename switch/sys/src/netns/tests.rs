use super::*;

#[test]
fn start_time_of_a_hostile_command_name() {
    let stat = b"42 (a) R 1 (b c) S 1 42 42 0 -1 4194560 10 0 0 0 1 2 3 4 20 0 1 0 987654 1000 20\n";
    assert_eq!(parse_start_time(stat), Some(987_654));
    assert_eq!(parse_start_time(b"42 (x) S 1 2 3"), None);
    assert_eq!(parse_start_time(b"no parenthesis"), None);
    assert!(start_time(std::process::id()).unwrap() > 0);
    assert_eq!(start_time(0).unwrap_err().kind(), io::ErrorKind::NotFound);
}

#[test]
fn other_file_is_refused_as_a_namespace() {
    assert!(matches!(NetNs::open(Path::new("/proc/self/ns/mnt")), Err(NetNsError::NotNetNs { .. })));
    assert!(matches!(NetNs::open(Path::new("/dev/null")), Err(NetNsError::NotNetNs { .. })));
    assert!(matches!(NetNs::open(Path::new("/nonexistent")), Err(NetNsError::Open { .. })));
    assert!(matches!(NetNs::of_pid(0), Err(NetNsError::NoProcess(0))));
}

#[test]
fn run_leaves_no_thread_behind_in_the_namespace() {
    vswitch_needs::Need::Namespaces.require();
    let here = NetNs::current().unwrap();
    assert_eq!(here, NetNs::of_pid(std::process::id()).unwrap());
    let other = NetNs::create().expect("needs root");
    assert_ne!(here, other);
    assert_eq!(other.run(|| NetNs::current().unwrap()).unwrap(), other);
    assert_eq!(NetNs::current().unwrap(), here);
}

/// Returns the calling thread and its namespace.
fn place() -> (thread::ThreadId, NetNsId) {
    (thread::current().id(), NetNs::current().unwrap().id())
}

#[test]
fn a_series_uses_one_thread_and_returns_to_its_namespace() {
    vswitch_needs::Need::Namespaces.require();
    let first = NetNs::create().expect("needs root");
    let second = NetNs::create().expect("needs root");
    let caller = place();

    let series = || {
        let (thread, namespace) = place();
        assert_eq!(namespace, first.id());

        assert_eq!(second.run(place).unwrap(), (thread, second.id()));
        assert_eq!(place(), (thread, first.id()));
        assert_eq!(first.run(place).unwrap(), (thread, first.id()));

        // A deeper call has a thread of its own, because the outer one may have started an async runtime.
        let (deeper, namespace) = second.run(|| first.run(place)).unwrap().unwrap();
        assert_eq!(namespace, first.id());
        assert_ne!(deeper, thread);
        assert_eq!(second.run(place).unwrap(), (thread, second.id()));
        thread
    };
    let threads = [first.run_series(series).unwrap(), first.run_series(series).unwrap()];

    assert_eq!(place(), caller);
    assert!(threads[0] != threads[1] && !threads.contains(&caller.0));
    assert!(!threads.contains(&second.run(place).unwrap().0));
}

#[test]
fn a_series_continues_in_its_namespace_after_another_one_refuses_it() {
    vswitch_needs::Need::Namespaces.require();
    let first = NetNs::create().expect("needs root");
    let unusable = NetNs::from_file(File::open("/dev/null").unwrap()).unwrap();

    let series = || {
        let before = place();
        assert!(unusable.run(|| panic!("must not run")).is_err());
        assert_eq!(first.run(place).unwrap(), before);
    };
    first.run_series(series).unwrap();
    assert!(unusable.run_series(|| panic!("must not run")).is_err());
}

#[test]
fn a_panic_inside_reaches_the_caller() {
    vswitch_needs::Need::Namespaces.require();
    let ns = NetNs::create().expect("needs root");
    let caught = std::panic::catch_unwind(|| ns.run(|| panic!("inside")));
    assert_eq!(caught.unwrap_err().downcast_ref::<&str>(), Some(&"inside"));
}

#[test]
fn a_namespace_that_gets_the_numbers_of_one_that_is_gone_is_another_one() {
    vswitch_needs::Need::Namespaces.require();
    let identity = |ns: &NetNs| ns.identity().unwrap();
    let (one, other) = (NetNs::create().expect("needs root"), NetNs::create().expect("needs root"));
    assert_eq!(identity(&one), identity(&one));
    assert_ne!(identity(&one), identity(&other));
    // The kernel usually reuses an inode number immediately.
    let mut gone = vec![identity(&one)];
    drop(one);
    for _ in 0..20 {
        let next = NetNs::create().expect("needs root");
        assert!(!gone.contains(&identity(&next)), "{gone:?}");
        gone.push(identity(&next));
    }
}
