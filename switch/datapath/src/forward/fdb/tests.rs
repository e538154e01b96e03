use super::*;
use crate::forward::tests::instant;

fn vni(n: u32) -> Vni {
    Vni::new(n).unwrap()
}

fn mac(n: u8) -> MacAddr {
    MacAddr([2, 0, 0, 0, 0, n])
}

fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

const SMALL: FdbConfig = FdbConfig { age: Duration::from_secs(10), capacity: 4, capacity_per_port: 3 };
const P1: PortId = PortId(1);
const P2: PortId = PortId(2);
const AT_1: Location = Location::Port(P1);
const AT_2: Location = Location::Port(P2);

fn location_of(fdb: &Fdb, n: u8, now: Instant) -> Option<Location> {
    fdb.look_up(vni(1), mac(n), now)
}

#[test]
fn entry_time_is_refreshed_once_per_second() {
    let (fdb, t0) = (Fdb::new(SMALL), instant());
    let age_after = |seen, asked| {
        fdb.learn(vni(1), mac(1), AT_1, t0 + seen);
        fdb.rows(None, t0 + asked)[0].age
    };
    assert_eq!(age_after(ms(0), ms(400)), Some(ms(400)));
    assert_eq!(age_after(ms(999), ms(999)), Some(ms(999)));
    assert_eq!(age_after(ms(1000), ms(1000)), Some(ms(0)));
    // A worker with an older timestamp does not move the entry's time backward.
    assert_eq!(age_after(ms(0), ms(1001)), Some(ms(1)));
}

#[test]
fn full_port_does_not_wait_for_the_lock() {
    let (fdb, t0) = (Fdb::new(SMALL), instant());
    (0..4).for_each(|n| fdb.learn(vni(1), mac(n), AT_1, t0));
    let writing = fdb.entries.lock();
    fdb.learn(vni(1), mac(5), AT_1, t0);
    drop(writing);
    assert_eq!(fdb.stats().refused, 2);
    assert!(fdb.remove(vni(1), mac(0)));
    fdb.learn(vni(1), mac(5), AT_1, t0);
    assert_eq!(location_of(&fdb, 5, t0), Some(AT_1));
    assert!(!fdb.is_full(AT_1));
}

#[test]
fn static_entries_are_unicast_and_bounded() {
    let fdb = Fdb::new(SMALL);
    let broadcast = MacAddr::BROADCAST;
    assert_eq!(fdb.add_static(vni(1), broadcast, P1), Err(StaticError::NotUnicast(broadcast)));
    for n in 0..STATIC_MAX as u32 {
        let [.., a, b] = n.to_be_bytes();
        fdb.add_static(vni(1), MacAddr([2, 0, 0, 0, a, b]), P1).unwrap();
    }
    assert_eq!(fdb.add_static(vni(2), mac(1), P1), Err(StaticError::Full));
    assert_eq!(fdb.add_static(vni(1), mac(1), P2), Ok(()), "no further entry");
    assert_eq!(fdb.forget_port(P1), STATIC_MAX - 1);
}

#[test]
fn without_an_age_nothing_is_learned() {
    let fdb = Fdb::new(FdbConfig { age: Duration::ZERO, ..FdbConfig::default() });
    fdb.learn(vni(1), mac(1), AT_1, instant());
    assert!(fdb.is_empty());
    fdb.add_static(vni(1), mac(1), P2).unwrap();
    assert_eq!(location_of(&fdb, 1, instant()), Some(AT_2));
}

/// Several threads learn, move, flush and sweep the same few addresses. Afterward, the counts must match the entries.
#[test]
fn counts_survive_concurrent_changes() {
    let (fdb, t0) = (&Fdb::new(SMALL), instant());
    std::thread::scope(|scope| {
        for thread in 0..4u32 {
            scope.spawn(move || {
                for i in 0..20_000u32 {
                    let n = (i.wrapping_mul(7 + thread) % 8) as u8;
                    match i % 50 {
                        0 => _ = fdb.flush(None),
                        1 => _ = fdb.forget_port(PortId(thread)),
                        2 => _ = fdb.add_static(vni(1), mac(n), PortId(thread)),
                        3 => _ = fdb.remove(vni(1), mac(n)),
                        4 => _ = fdb.sweep(t0 + ms(10_000)),
                        _ => fdb.learn(vni(1), mac(n), Location::Port(PortId(thread)), t0),
                    }
                    assert!(fdb.entries.lock().learned_len <= SMALL.capacity);
                }
            });
        }
    });
    let book = fdb.entries.lock();
    let learned = book.entries().filter(|(_, value)| !fdb.entry(*value).is_static()).count();
    assert_eq!(book.learned_len, learned);
    assert_eq!(book.static_len, book.entries().count() - learned);
    assert_eq!(book.held.values().sum::<usize>(), learned);
    drop(book);
    (0..4).for_each(|port| _ = fdb.forget_port(PortId(port)));
    assert!(fdb.is_empty() && fdb.entries.lock().held.is_empty());
}

#[test]
fn address_behind_a_tunnel_endpoint_is_learned() {
    let (fdb, t0) = (Fdb::new(SMALL), instant());
    let (here, there) = ("10.8.0.2".parse().unwrap(), "10.8.0.3".parse().unwrap());
    (0..4).for_each(|n| fdb.learn(vni(1), mac(n), Location::Vtep(here), t0));
    assert_eq!(fdb.stats().refused, 1, "one host cannot use up the room of the others");
    assert_eq!(location_of(&fdb, 0, t0), Some(Location::Vtep(here)));
    fdb.learn(vni(1), mac(0), Location::Vtep(there), t0);
    fdb.learn(vni(1), mac(1), AT_1, t0);
    assert_eq!(fdb.stats().moved, 2);
    let six = Location::Vtep("fd00::8:3".parse().unwrap());
    fdb.learn(vni(1), mac(4), six, t0);
    assert_eq!(location_of(&fdb, 4, t0), Some(six));
    assert_eq!((fdb.forget_port(P1), fdb.flush(None)), (1, 3));
}

/// When the numbers for IPv6 tunnel endpoints run out, nothing is learned at a new endpoint, and existing entries are kept.
#[test]
fn tunnel_endpoint_without_a_number_is_refused() {
    let room = vteps::VTEPS_MAX + 2;
    let (fdb, t0) = (Fdb::new(FdbConfig { capacity: room, capacity_per_port: room, ..SMALL }), instant());
    let vtep = |at: usize| Location::Vtep(std::net::Ipv6Addr::from_bits(0xfd00 << 112 | at as u128).into());
    // One address moves through many tunnel endpoints, each of which uses up a number.
    (0..vteps::VTEPS_MAX).for_each(|at| fdb.learn(vni(1), mac(0), vtep(at), t0));
    let (last, numberless) = (vtep(vteps::VTEPS_MAX - 1), vtep(vteps::VTEPS_MAX));
    assert_eq!((location_of(&fdb, 0, t0), fdb.stats().refused), (Some(last), 0));
    fdb.learn(vni(1), mac(0), numberless, t0);
    fdb.learn(vni(1), mac(1), numberless, t0);
    assert_eq!((location_of(&fdb, 0, t0), location_of(&fdb, 1, t0)), (Some(last), None));
    assert_eq!((fdb.stats().refused, fdb.len()), (2, 1));
    assert!(fdb.is_full(numberless), "so no frame waits there");
    fdb.learn(vni(1), mac(1), vtep(7), t0);
    assert_eq!(location_of(&fdb, 1, t0), Some(vtep(7)), "a known endpoint has its number");
}
