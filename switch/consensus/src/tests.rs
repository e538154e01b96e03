use std::borrow::Cow;
use std::path::PathBuf;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use vswitch_proto::command::{Command, CreateNetwork, NetworkKind};
use vswitch_proto::id::{ContainerId, NetworkId, RequestId};

use std::path::Path;

use vswitch_proto::api::ErrorKind;
use vswitch_proto::command::Envelope;
use vswitch_proto::id::NodeId;
use vswitch_proto::peer::{COMMAND_BYTES_MAX, Entry, Members, Payload, Snapshot};
use vswitch_proto::stored::NEWEST;

use super::group::Status;
use super::journal::Journal;
use super::log::{Checkpoint, HardState, LogUpdate};
use super::state_machine;
use super::testing::{Disk, Full, Survives};
use super::*;
use vswitch_state::State;
use vswitch_state::testing::{Lab, adopted, bridge, to};

const LIMITS: SnapshotPolicy =
    SnapshotPolicy { entries: 1024, worth_percent: 50, bytes: 8 << 20, trailing: 0 };
const SMALL: SnapshotPolicy = SnapshotPolicy { entries: 7, worth_percent: 0, bytes: 1 << 20, trailing: 0 };
/// Index of the first proposal in a new store. It follows the initial snapshot and the leader's first entry.
const FIRST: u64 = 3;

/// Returns a command sequence that contains every kind of command several times, both accepted and rejected.
fn story(length: usize) -> Vec<Envelope> {
    let mut lab = Lab::new();
    let bridge = lab.named("bridge");
    let mut story = Lab::default().builtin().to_vec();
    let mut rng = StdRng::seed_from_u64(1);
    let mut n = 0;
    while story.len() < length {
        n += 1;
        let containers: Vec<ContainerId> = lab.state.containers().map(|c| c.id).collect();
        let some = |rng: &mut StdRng| containers.get(rng.random_range(0..containers.len().max(1))).copied();
        let command = match (rng.random_range(0..8), some(&mut rng)) {
            (0 | 1, _) | (_, None) => create(&mut lab, n, bridge),
            (2, _) => Command::CreateNetwork(vswitch_state::testing::bridge(
                lab.network_id(),
                &format!("n{}", n % 9),
            )),
            (3, Some(container)) => Command::StartContainer {
                container,
                endpoints: vec![lab.endpoint_id()],
                start: Default::default(),
                ports: Vec::new(),
            },
            (4, Some(container)) => Command::ContainerExited { container, exit_code: 1, error: "x".into() },
            (5, Some(container)) => Command::RemoveContainer { container },
            (6, Some(container)) => {
                let network = lab.state.networks().nth(n % lab.state.networks().count()).unwrap().id;
                Command::Connect { container, attachment: to(network), endpoint: lab.endpoint_id() }
            }
            (_, Some(container)) => Command::Disconnect { container, network: bridge },
        };
        let envelope = lab.envelope(command);
        let _outcome = lab.state.apply(&envelope);
        story.push(envelope);
    }
    story
}

fn create(lab: &mut Lab, n: usize, network: vswitch_proto::id::NetworkId) -> Command {
    let id = ContainerId(vswitch_state::testing::id32(lab.draw()));
    let name = format!("c{}", n % 20).parse().unwrap();
    let attachments = vec![(to(network), lab.endpoint_id())];
    Command::CreateContainer(vswitch_proto::command::CreateContainer {
        id,
        name,
        kind: adopted(n as u32),
        attachments,
    })
}

/// Returns the state digest after each prefix of `story`, starting with the empty prefix.
fn digests(story: &[Envelope]) -> Vec<[u8; 32]> {
    let mut state = State::new();
    let mut digests = vec![state.digest()];
    for envelope in story {
        let _outcome = state.apply(envelope);
        digests.push(state.digest());
    }
    digests
}

fn new_disk() -> Disk {
    let disk = Disk::default();
    let initial = InitialLog::founder(&State::new());
    initialise(disk.clone(), NodeId(1), initial).unwrap();
    disk
}

fn on(disk: &Disk, snapshot_policy: SnapshotPolicy) -> Result<Replica, OpenError> {
    let disk = disk.clone();
    Replica::with(Store::on(move || disk.clone()), snapshot_policy)
}

fn status(replica: &Replica) -> Status {
    replica.group().status()
}

fn snapshot_index(replica: &Replica) -> u64 {
    replica.group().since_snapshot().0
}

fn refused(path: &Path) -> OpenError {
    let error = Replica::open(path).err().expect("must not open");
    assert!(!error.to_string().contains('\n'), "{error}");
    error
}

fn store(directory: &tempfile::TempDir) -> PathBuf {
    directory.path().join("state.journal")
}

#[test]
fn reopened_store_has_the_same_state() {
    let directory = tempfile::tempdir().unwrap();
    let path = store(&directory);
    let story = story(60);
    let digests = digests(&story);
    let mut rejected = 0;
    for (n, envelope) in story.iter().enumerate() {
        let mut replica = Replica::open(&path).unwrap();
        assert_eq!(replica.state().digest(), digests[n]);
        let outcome = replica.propose(envelope);
        rejected += usize::from(matches!(outcome, Err(ProposeError::Rejected(_))));
        assert_eq!(replica.state().digest(), digests[n + 1]);
        drop(replica);
        let mut replica = Replica::open(&path).unwrap();
        let again = replica.propose(envelope);
        assert_eq!(
            again.map_err(|e| e.to_string()),
            outcome.map_err(|e| e.to_string()),
            "answered once more"
        );
        assert_eq!(replica.state().digest(), digests[n + 1], "applied once");
    }
    assert!(rejected > 5 && rejected < 50, "{rejected} of both kinds");
}

#[test]
fn a_cluster_at_an_earlier_level_refuses_later_commands_and_says_what_to_do() {
    let directory = tempfile::tempdir().unwrap();
    let mut replica = Replica::open(&store(&directory)).unwrap();
    let set_link =
        Command::SetLink { container: ContainerId([1; 32]), network: NetworkId([2; 32]), is_down: true };
    let wire = CreateNetwork { kind: NetworkKind::Wire, ..bridge(NetworkId([2; 32]), "r1-r2") };
    for (command, level) in [(set_link, 10), (Command::CreateNetwork(wire), 11)] {
        replica.set_level(level - 1);
        let envelope = Envelope { request_id: RequestId([level; 16]), at_ms: 0, command };
        let refused = replica.propose(&envelope).unwrap_err().to_string();
        let expected = format!(
            "this operation needs protocol level {level}, but the cluster is at level {}: upgrade every node, then run \
             `vswitchctl cluster upgrade --commit`",
            level - 1
        );
        assert!(refused.contains(&expected), "{refused}");
    }
}

#[test]
fn snapshots_bound_the_log() {
    let (disk, story) = (new_disk(), story(200));
    let digests = digests(&story);
    let mut replica = on(&disk, SMALL).unwrap();
    let mut length = 0;
    for (n, envelope) in story.iter().enumerate() {
        let _outcome = replica.propose(envelope);
        assert!(status(&replica).applied - snapshot_index(&replica) < SMALL.entries);
        if n == 100 {
            length = disk.image().len();
        }
        if n % 10 == 0 {
            drop(replica);
            replica = on(&disk, SMALL).unwrap();
            assert_eq!(replica.state().digest(), digests[n + 1]);
            assert!(status(&replica).applied > n as u64);
        }
    }
    assert!(disk.image().len() <= 2 * length, "the file grows with the state, not with time");
    drop(replica);
    let by_bytes = SnapshotPolicy { entries: u64::MAX, worth_percent: 0, bytes: 2000, trailing: 0 };
    let mut replica = on(&disk, by_bytes).unwrap();
    let mut lab = Lab::default();
    for _ in 0..1000 {
        lab.draw();
    }
    for _ in 0..100 {
        let container = ContainerId([9; 32]);
        let envelope = lab.envelope(Command::RemoveContainer { container });
        assert!(matches!(replica.propose(&envelope), Err(ProposeError::Rejected(_))));
        assert!(replica.group().since_snapshot().1 < by_bytes.bytes);
    }
}

/// Returns the range of disk operations that a replica performs when it applies `story` to a copy of `start`.
fn calls(start: &Disk, story: &[Envelope]) -> std::ops::Range<u64> {
    let disk = start.cut_power(|| Survives::All);
    let mut replica = on(&disk, SMALL).unwrap();
    let opened = disk.calls();
    story.iter().for_each(|envelope| drop(replica.propose(envelope)));
    opened..disk.calls()
}

/// Simulates a power failure at every disk operation, loses or tears the unsynced writes, and reopens the store.
#[test]
fn answered_proposal_survives_a_power_cut() {
    let story = story(60);
    let digests = digests(&story);
    let start = new_disk();
    let all = calls(&start, &story);
    assert!(all.clone().count() > 150, "{all:?}");
    for cut in all {
        let disk = start.cut_power(|| Survives::All);
        let mut replica = on(&disk, SMALL).unwrap();
        disk.fail_calls(cut..u64::MAX);
        let answered = story.iter().take_while(|envelope| {
            matches!(replica.propose(envelope), Ok(_) | Err(ProposeError::Rejected(_)))
        });
        let answered = answered.count();
        assert!(answered < story.len() || replica.group().role() == RaftRole::Down);
        let mut rng = StdRng::seed_from_u64(cut);
        let disk = disk.cut_power(|| match rng.random_range(0..3) {
            0 => Survives::Nothing,
            1 => Survives::Half,
            _ => Survives::All,
        });
        let mut replica = on(&disk, SMALL).unwrap_or_else(|error| panic!("cut at {cut}: {error}"));
        let found = replica.state().digest();
        let one_more = digests.get(answered + 1);
        assert!(found == digests[answered] || Some(&found) == one_more, "cut at {cut}: {answered} answered");
        story.iter().for_each(|envelope| drop(replica.propose(envelope)));
        assert_eq!(&replica.state().digest(), digests.last().unwrap(), "cut at {cut}: and it goes on");
    }
}

/// Fails one disk operation at a time. Failed proposals must have no effect, and acknowledged proposals must be durable.
#[test]
fn outcome_after_a_temporary_failure_is_certain() {
    let story = story(20);
    let digests = digests(&story);
    let start = new_disk();
    for call in calls(&start, &story) {
        let disk = start.cut_power(|| Survives::All);
        let mut replica = on(&disk, SMALL).unwrap();
        disk.fail_calls(call..call + 1);
        let mut settled = false;
        for (n, envelope) in story.iter().enumerate() {
            let mut outcome = replica.propose(envelope);
            if !matches!(outcome, Ok(_) | Err(ProposeError::Rejected(_))) {
                assert_eq!(replica.state().digest(), digests[n], "call {call}: {outcome:?}");
                outcome = replica.propose(envelope);
            }
            assert!(matches!(outcome, Ok(_) | Err(ProposeError::Rejected(_))), "call {call}: {outcome:?}");
            assert_eq!(replica.state().digest(), digests[n + 1], "call {call}");
            if std::mem::replace(&mut settled, disk.calls() > call) != settled {
                let disk = disk.cut_power(|| Survives::Nothing);
                let replica = on(&disk, SMALL).unwrap_or_else(|error| panic!("call {call}: {error}"));
                assert_eq!(replica.state().digest(), digests[n + 1], "call {call}: answered and lost");
            }
        }
        assert!(settled, "call {call} never came");
        let disk = disk.cut_power(|| Survives::Nothing);
        let replica = on(&disk, SMALL).unwrap_or_else(|error| panic!("call {call}: {error}"));
        assert_eq!(&replica.state().digest(), digests.last().unwrap(), "call {call}");
    }
}

#[test]
fn full_disk_refuses_proposals_until_there_is_space() {
    let disk = new_disk();
    let mut replica = on(&disk, LIMITS).unwrap();
    let mut lab = Lab::default();
    for envelope in lab.builtin() {
        replica.propose(&envelope).unwrap();
    }
    disk.fill(Full::Beyond(disk.image().len() as u64));
    let network = |lab: &mut Lab, n: u32| {
        let mut request = vswitch_state::testing::bridge(lab.network_id(), &format!("n{n}"));
        request.pools = vec![vswitch_state::testing::pool(&format!("10.{n}.0.0/16"))];
        request.labels.insert("note".into(), "x".repeat(400_000));
        lab.envelope(Command::CreateNetwork(request))
    };
    let (mut n, mut refused) = (0, Vec::new());
    while refused.len() < 3 {
        assert!(n < 200, "the disk never ran full");
        n += 1;
        let (envelope, before) = (network(&mut lab, n), replica.state().digest());
        if let Err(error) = replica.propose(&envelope) {
            assert_eq!(error.kind(), ErrorKind::Failed);
            assert!(
                !error.to_string().contains('\n') && error.to_string().contains("free some space"),
                "{error}"
            );
            assert_eq!(replica.state().digest(), before);
            refused.push(envelope);
        }
    }
    disk.fill(Full::No);
    for envelope in &refused {
        replica.propose(envelope).unwrap();
    }
    let digest = replica.state().digest();
    drop(replica);
    assert_eq!(on(&disk, LIMITS).unwrap().state().digest(), digest);
}

#[test]
fn foreign_file_is_refused_and_unchanged() {
    let directory = tempfile::tempdir().unwrap();
    let path = store(&directory);
    let digest = {
        let mut replica = Replica::open(&path).unwrap();
        story(20).iter().for_each(|envelope| drop(replica.propose(envelope)));
        assert!(matches!(refused(&path), OpenError::Locked(_)), "a second one");
        replica.state().digest()
    };
    let whole = std::fs::read(&path).unwrap();
    let left_alone = |bytes: &[u8]| {
        std::fs::write(&path, bytes).unwrap();
        let error = refused(&path);
        assert!(std::fs::read(&path).unwrap() == bytes, "{error}: changed");
        error
    };
    for length in
        [0, 1, 8, 9, 31, 32, 319, 320, 4095, 4096, 5000, whole.len() / 2, whole.len() - 4096, whole.len() - 1]
    {
        let error = left_alone(&whole[..length]);
        assert!(matches!(error, OpenError::Truncated(_)), "{length}: {error}");
    }
    for foreign in [&b"SQLite format 3\0"[..], b"r", b"hello\n", &[0; 8192]] {
        let error = left_alone(foreign);
        assert!(matches!(error, OpenError::Foreign(_)) || foreign == b"r", "{error}");
    }
    std::fs::write(&path, &whole).unwrap();
    assert_eq!(Replica::open(&path).unwrap().state().digest(), digest, "and put back it is as before");
    let missing = directory.path().join("no/such/directory");
    assert!(matches!(refused(&missing), OpenError::Io { .. }));
    assert!(matches!(refused(directory.path()), OpenError::Io { .. }));
}

#[test]
fn store_of_another_format_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let path = store(&directory);
    let forge = |level: u8, records: &[&[u8]]| {
        let file = std::fs::File::create(&path).unwrap();
        let mut journal = Journal::create(file, NodeId(1), level, super::version(), records[0]).unwrap();
        records[1..].iter().for_each(|record| journal.append(record).unwrap());
    };
    let machine = State::new().to_bytes();
    let members = Members { voters: vec![NodeId(1)], ..Members::default() };
    let snapshot = Snapshot { index: 1, term: 1, members, machine };
    let hard = HardState { term: 1, vote: 0, commit: 1 };
    let checkpoint =
        Checkpoint { hard, snapshot: Some(Cow::Owned(snapshot)), base: (1, 1), entries: Cow::default() };
    let first = [vec![1], postcard::to_vec(&checkpoint).unwrap()].concat();

    forge(LATER, &[&first]);
    assert!(matches!(refused(&path), OpenError::Newer { found: LATER, .. }));
    assert!(matches!(refused(&path), OpenError::Newer { found: LATER, .. }), "still, not reset");
    let (text, own) = (refused(&path).to_string(), super::version());
    assert!(
        text.contains(&format!("level {LATER}, written by vswitchd {own}, but this is vswitchd {own}")),
        "{text}"
    );
    forge(3, &[&first]);
    assert!(matches!(refused(&path), OpenError::Older { found: 3, .. }));

    let turn = |index, payload| {
        let entries = vec![Entry { term: 1, index, payload }].into();
        [vec![1], postcard::to_vec(&LogUpdate { hard: None, entries }).unwrap()].concat()
    };
    let command = state_machine::encode(&story(1)[0]);
    let good = turn(2, Payload::Command(command.clone()));
    forge(NEWEST, &[&first, &good]);
    assert_eq!(status(&Replica::open(&path).unwrap()).applied, FIRST);
    forge(NEWEST, &[&first, &good, &turn(4, Payload::Command(command.clone()))]);
    assert!(matches!(refused(&path), OpenError::Corrupt(_)), "a gap");
    forge(NEWEST, &[&first, &[&[2], &good[1..]].concat()]);
    assert!(matches!(refused(&path), OpenError::Newer { found: 2, .. }), "a record of the future");
    forge(NEWEST, &[&first, &turn(2, Payload::Command([&[LATER], &command[1..]].concat()))]);
    assert!(matches!(refused(&path), OpenError::Newer { found: LATER, .. }), "a command of the future");
    forge(NEWEST, &[&first, &turn(2, Payload::Command(command[..command.len() - 1].to_vec()))]);
    assert!(matches!(refused(&path), OpenError::Corrupt(_)), "half a command");
    for bad in [&[][..], &[1], &[0, 0], &good[..good.len() - 1], &[&good[..], &[0]].concat()] {
        forge(NEWEST, &[&first, bad]);
        assert!(matches!(refused(&path), OpenError::Corrupt(_)));
    }
}

#[test]
fn damaged_store_is_refused_or_unchanged() {
    let disk = new_disk();
    let mut replica = on(&disk, SMALL).unwrap();
    story(40).iter().for_each(|envelope| drop(replica.propose(envelope)));
    let digest = replica.state().digest();
    // Test the disk both after a killed daemon and after a clean shutdown.
    let killed = disk.cut_power(|| Survives::All);
    drop(replica);
    let ended = disk.cut_power(|| Survives::All);
    let mut rng = StdRng::seed_from_u64(7);
    let (mut opened, mut refused) = (0, 0);
    for round in 0..600 {
        let mut bytes = if round % 2 == 0 { killed.image() } else { ended.image() };
        // Corrupt the header, both header copies, the last records, or any other bytes.
        let used = bytes.iter().rposition(|byte| *byte != 0).unwrap() + 1;
        let reach = [0..400, 0..4200, used - 3000..used, 0..bytes.len()][round % 4].clone();
        for _ in 0..rng.random_range(1..4) {
            let at = rng.random_range(reach.clone());
            let length = [1, 1, 8, 512][rng.random_range(0..4)].min(bytes.len() - at);
            rng.fill(&mut bytes[at..at + length]);
        }
        match on(&Disk::holding(bytes), SMALL) {
            Ok(replica) => {
                assert!(replica.state().digest() == digest, "round {round}: another state");
                opened += 1;
            }
            Err(OpenError::Corrupt(_) | OpenError::Foreign(_) | OpenError::Newer { .. }) => refused += 1,
            Err(error) => panic!("round {round}: {error}"),
        }
    }
    assert!(opened > 50 && refused > 50, "{opened} opened, {refused} refused");
}

#[test]
fn large_request_is_refused() {
    let mut replica = on(&new_disk(), LIMITS).unwrap();
    let container = ContainerId([1; 32]);
    let mut lab = Lab::default();
    let error = "x".repeat(COMMAND_BYTES_MAX);
    let envelope = lab.envelope(Command::ContainerExited { container, exit_code: 0, error });
    let refused = replica.propose(&envelope).unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Invalid);
    assert_eq!(status(&replica).applied, FIRST - 1);
}

/// A protocol level that this build does not support.
const LATER: u8 = NEWEST + 1;
