//! Tests the gateway's TCP flows with a complete TCP stack as the container and a simulated socket of the host.

use std::time::Duration;

use proptest::prelude::*;
use smoltcp::socket::tcp::State;
use vswitch_datapath::gateway::tcp::segment::{ACK, FIN, RST, SYN, Segment};

use crate::tcp_world::{self, Faults, Plan, World};

/// Returns a plan for each combination of IP version and connection direction.
fn plans() -> impl Iterator<Item = Plan> {
    [(false, false), (false, true), (true, false), (true, true)]
        .into_iter()
        .map(|(is_ipv6, is_published)| Plan { is_ipv6, is_published, ..Plan::default() })
}

#[test]
fn data_arrives_whole_in_both_directions() {
    for plan in plans() {
        World::new(plan).run_to_the_end();
    }
}

#[test]
fn both_ends_may_close_at_once() {
    for plan in plans() {
        let mut world = World::new(Plan { up_bytes: 0, down_bytes: 0, closes: false, ..plan });
        world.run_until("the flow opens", |world| world.container.state() == State::Established);
        world.pass(Duration::from_millis(10));
        // In the next step, the container closes, and then the socket reports EOF as well.
        world.plan.closes = true;
        world.run_to_the_end();
    }
}

#[test]
fn a_refused_connection_is_refused() {
    let mut world = World::new(Plan::default());
    world.connects = false;
    world.run_until("the container calls", |world| world.machine.is_some());
    world.pass(Duration::from_millis(100));
    assert_eq!(world.container.state(), State::SynSent, "it was answered before the host is connected");
    world.machine.as_mut().unwrap().fail();
    world.run_until("the container is told", |world| world.container.state() == State::Closed);
    assert_eq!(world.begun, 1);
}

#[test]
fn a_host_that_does_not_answer_leaves_the_container_alone() {
    let mut world = World::new(Plan::default());
    world.connects = false;
    world.pass(Duration::from_secs(30));
    assert_eq!((world.container.state(), world.begun), (State::SynSent, 1));
    world.machine.as_mut().unwrap().connected();
    world.run_to_the_end();
}

#[test]
fn refused_connection_to_the_container_resets_the_client() {
    let mut world = World::new(Plan { is_published: true, ..Plan::default() });
    world.container.socket().abort();
    world.run_until("the client is told", |world| world.end.is_some());
    assert_eq!(world.end, Some(true));
}

#[test]
fn a_reset_of_either_end_reaches_the_other() {
    for plan in plans() {
        let mut world = World::new(Plan { closes: false, ..plan.clone() });
        world.run_until("data flows", |world| world.container.received_bytes > 1000);
        world.container.socket().abort();
        world.run_until("the remote end is told", |world| world.end.is_some());
        assert_eq!(world.end, Some(true));

        let mut world = World::new(Plan { closes: false, ..plan });
        world.run_until("data flows", |world| world.container.received_bytes > 1000);
        world.socket.is_broken = true;
        world.run_until("the container is told", |world| world.container.state() == State::Closed);
        assert_eq!(world.end, Some(true));
    }
}

/// A server that replies and closes without reading everything sends a reset after its reply. The reply must still arrive.
#[test]
fn data_before_a_reset_arrives() {
    let mut world =
        World::new(Plan { up_bytes: 0, down_bytes: 50_000, speed: 50_000, closes: false, ..Plan::default() });
    world.run_until("the flow opens", |world| world.container.state() == State::Established);
    world.socket.is_broken = true;
    world.run_until("the container is told", |world| world.container.state() == State::Closed);
    assert_eq!(world.container.received_bytes, 50_000);
}

#[test]
fn a_container_that_does_not_read_closes_its_window_for_as_long() {
    for receive_buffer in [100, 3000, 65_535] {
        let mut world = World::new(Plan { receive_buffer, up_bytes: 0, ..Plan::default() });
        world.reads = false;
        world.pass(Duration::from_secs(1000));
        assert!(world.end.is_none() && world.container.received_bytes == 0);
        world.reads = true;
        world.run_to_the_end();
    }
}

#[test]
fn a_slow_host_slows_the_container_down() {
    let mut world =
        World::new(Plan { speed: 100, send_queue_bytes: 5000, up_bytes: 400_000, ..Plan::default() });
    world.plan.down_bytes = 0;
    world.run_to_the_end();
    assert!((1..=2 * 65_535).contains(&world.held_bytes_max), "{} bytes were held", world.held_bytes_max);
}

#[test]
fn the_same_ports_serve_again_at_once() {
    for container_waits in [true, false] {
        let plan = Plan { up_bytes: 1000, down_bytes: 1000, container_waits, ..Plan::default() };
        let mut world = World::new(plan);
        for round in 1..=3 {
            world.run_until("the container has closed", |world| {
                matches!(world.container.state(), State::Closed | State::TimeWait)
            });
            assert_eq!(world.container.received_bytes, 1000, "round {round}");
            assert_eq!((world.socket.taken_bytes, world.begun), (1000, round));
            // This ends the container's TIME-WAIT state without the gateway noticing.
            world.container.socket().abort();
            world.container.connect(tcp_world::remote(false).ip());
        }
    }
}

#[test]
fn an_idle_flow_ends_after_five_days_and_a_half_closed_one_after_two_hours() {
    let plan = Plan { up_bytes: 0, down_bytes: 0, closes: false, probes: false, ..Plan::default() };
    let mut world = World::new(plan);
    world.run_until("the flow opens", |world| world.container.state() == State::Established);
    world.pass(Duration::from_secs(1));
    let mut machine = world.machine.clone().unwrap();
    let idle = machine.deadline().unwrap() - machine.active_at();
    assert_eq!(idle, Duration::from_secs(5 * 24 * 3600));
    machine.expire(machine.deadline().unwrap() - Duration::from_nanos(1));
    assert_eq!(machine.state(), "established");
    let after = |minutes: u64| machine.active_at() + Duration::from_secs(60 * minutes);
    assert!(!machine.may_yield(after(123)) && machine.may_yield(after(124)));
    machine.expire(machine.deadline().unwrap());
    assert_eq!(machine.state(), "closed");

    world.container.socket().close();
    world.run_until("the end arrives", |world| world.socket.is_shut);
    assert_eq!(world.machine.as_ref().unwrap().state(), "half-closed");
    let machine = world.machine.clone().unwrap();
    let after = |minutes: u64| machine.active_at() + Duration::from_secs(60 * minutes);
    assert!(!machine.may_yield(after(3)) && machine.may_yield(after(4)), "only where there are too many");
    world.pass(Duration::from_secs(124 * 60 - 1));
    assert_eq!(world.end, None);
    world.pass(Duration::from_secs(2));
    assert_eq!(world.end, Some(false), "what the socket has taken is still delivered");
}

/// The container's stack times out if its data or keepalive probes go unanswered for a minute.
#[test]
fn a_container_learns_that_the_remote_end_is_gone() {
    for (up_bytes, probes) in [(0, true), (5000, false), (1, false)] {
        let plan = Plan { up_bytes: 0, down_bytes: 0, closes: false, probes, ..Plan::default() };
        let mut world = World::new(plan);
        world.container.socket().set_timeout(Some(smoltcp::time::Duration::from_secs(60)));
        world.run_until("the flow opens", |world| world.container.state() == State::Established);
        world.pass(Duration::from_secs(1));
        world.socket.is_silent = true;
        world.plan.up_bytes = up_bytes;
        let begin = world.elapsed;
        world.run_until("it gives up", |world| world.container.state() == State::Closed);
        let passed = world.elapsed - begin;
        assert!((59..=65).contains(&passed.as_secs()), "{up_bytes} bytes: {passed:?}");
        assert_eq!(world.socket.taken_bytes, up_bytes);
    }
}

#[test]
fn data_for_a_silent_remote_end_is_not_acknowledged() {
    let plan = Plan { up_bytes: 100, down_bytes: 0, closes: false, probes: false, ..Plan::default() };
    let mut world = World::new(plan);
    world.container.socket().set_timeout(Some(smoltcp::time::Duration::from_secs(60)));
    world.run_until("the flow opens", |world| world.container.state() == State::Established);
    world.socket.is_silent = true;
    let begin = world.elapsed;
    while world.container.state() != State::Closed {
        world.plan.up_bytes += 100;
        world.pass(Duration::from_secs(10));
        assert!((world.elapsed - begin).as_secs() < 90, "it is acknowledged");
    }
}

#[test]
fn a_container_that_asks_is_answered_for_a_remote_end_that_is_there() {
    for probes in [false, true] {
        let plan = Plan { up_bytes: 0, down_bytes: 0, closes: false, probes, ..Plan::default() };
        let mut world = World::new(plan);
        world.container.socket().set_timeout(probes.then(|| smoltcp::time::Duration::from_secs(10)));
        world.pass(Duration::from_secs(200));
        assert_eq!(world.container.state(), State::Established);
        assert_eq!(world.socket.asked > 10, probes);
    }
}

/// An attacker who guesses the addresses and ports, but not the sequence numbers, can neither reset a connection nor inject data
/// (RFC 5961).
#[test]
fn segments_outside_of_the_window_change_nothing() {
    let plan = Plan { up_bytes: 0, down_bytes: 0, closes: false, probes: false, ..Plan::default() };
    let mut world = World::new(plan);
    world.run_until("the flow opens", |world| world.container.state() == State::Established);
    world.pass(Duration::from_secs(1));
    let machine = world.machine.as_mut().unwrap();
    let (seq, ack) = machine.position();
    for (segment, payload, is_answered) in [
        (Segment { seq: seq + 1, flags: RST, ..Segment::default() }, 0, true),
        (Segment { seq: seq + 10_000_000, flags: RST, ..Segment::default() }, 0, false),
        (Segment { seq, flags: SYN, ..Segment::default() }, 0, true),
        (Segment { seq: seq + 10_000_000, ack, flags: ACK, ..Segment::default() }, 5, true),
        (Segment { seq, ack: ack + 1, flags: ACK, ..Segment::default() }, 5, true),
        (Segment { seq, ack: ack + 0x8000_0001, flags: ACK | FIN, ..Segment::default() }, 5, true),
    ] {
        world.pass(Duration::from_secs(1));
        let now = world.now();
        let machine = world.machine.as_mut().unwrap();
        let taken = machine.take(&segment, payload, 1, now);
        assert_eq!(taken, vswitch_datapath::gateway::tcp::Taken::Payload(0..0), "{segment:?}");
        assert_eq!(machine.position(), (seq, ack), "{segment:?}");
        assert_eq!(machine.state(), "established", "{segment:?}");
        let answer = machine.next(now);
        assert_eq!(
            answer != vswitch_datapath::gateway::tcp::Action::Wait,
            is_answered,
            "{segment:?}: {answer:?}"
        );
    }
}

/// With this plan, a fast retransmission of the container is due when its neighbor entry would have expired.
#[test]
fn data_arrives_whole_after_timeouts_of_a_minute() {
    let faults = Faults { lost: 9, doubled: 14, delayed: 6 };
    let plan = Plan {
        seed: 15_899_017_009_600_075_488,
        is_ipv6: true,
        up_bytes: 91_447,
        down_bytes: 38_881,
        faults,
        faults_up: faults,
        receive_buffer: 40_320,
        send_buffer: 12_962,
        speed: 19_441,
        queue_bytes: 38_881,
        send_queue_bytes: 3601,
        remote_waits: true,
        ..Plan::default()
    };
    World::new(plan).run_to_the_end();
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, cases: 256, ..ProptestConfig::default() })]

    #[test]
    fn data_arrives_whole_whatever_happens_to_packets(
        seed: u64,
        (is_ipv6, is_published, container_waits) in any::<(bool, bool, bool)>(),
        (lost, doubled, delayed) in (0u8..20, 0u8..20, 0u8..20),
        (up_bytes, down_bytes) in (0usize..150_000, 0usize..150_000),
        (receive_buffer, send_buffer) in (50usize..70_000, 50usize..70_000),
        speed in 100usize..100_000,
        (queue_bytes, send_queue_bytes) in (1000usize..100_000, 1000usize..100_000),
    ) {
        let faults = Faults { lost, doubled, delayed };
        // smoltcp cancels its retransmission timer when it receives a packet after the peer's FIN. If that FIN comes first, none
        // of the container's packets may be lost. Reordering counts as loss here.
        let faults_up = if container_waits { Faults { doubled, ..Faults::default() } } else { faults };
        // Limit the transfer size, because only one window is sent per round trip.
        let (up_bytes, down_bytes) = (up_bytes.min(200 * send_buffer), down_bytes.min(200 * receive_buffer));
        let mut world = World::new(Plan {
            seed, is_ipv6, is_published, up_bytes, down_bytes, faults, faults_up, receive_buffer, send_buffer, speed, queue_bytes,
            send_queue_bytes, container_waits, remote_waits: !container_waits, closes: true, probes: true,
        });
        world.run_to_the_end();
    }
}
