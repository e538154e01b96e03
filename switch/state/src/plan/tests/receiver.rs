//! Tests the choice between the kernel's VXLAN device and the workers' sockets.

use vswitch_proto::command::options::{
    ENCRYPTED_OPTION, LAN_OPTION, PARENT_NODE_OPTION, PARENT_OPTION, VXLAN_REMOTE_OPTION,
};
use vswitch_proto::command::{SharedChange, VmSpec};
use vswitch_proto::id::NodeId;
use vswitch_proto::qemu::RELAY_LABEL;

use super::*;
use crate::shared::testing::{info, into};
use crate::testing::cluster_node::{ClusterNode, ME};

/// A node with the unencrypted overlay network `plain`, which updates its choice as the daemon does.
struct Chooser {
    node: ClusterNode,
    followed: ClusterNode,
    choice: ReceiverChoice,
    plain: Attachment,
}

impl Chooser {
    fn new() -> Chooser {
        let mut node = ClusterNode::new();
        let plain = into(node.fleet.create("plain", |_| ()).unwrap());
        Chooser { followed: node.clone(), node, choice: ReceiverChoice::default(), plain }
    }

    fn follow(&mut self) -> ReceiverChoice {
        let old = self.followed.view();
        let new = self.node.view();
        self.choice = self.choice.after(old, new, &tables(old, &SETTINGS), &tables(new, &SETTINGS));
        self.followed = self.node.clone();
        self.choice
    }

    fn network(&mut self, creator: NodeId, options: &[(&str, &str)]) -> Attachment {
        let id = self.node.fleet.network_id();
        let mut request = crate::shared::testing::overlay(id, "other");
        request.pools = vec![pool("10.3.0.0/24")];
        request.options.extend(options.iter().map(|(key, value)| ((*key).into(), (*value).into())));
        self.node.fleet.apply(creator, SharedChange::CreateNetwork(request)).unwrap();
        into(id)
    }

    fn add_to(&mut self, network: Attachment, name: &str, kind: ContainerKind) -> ReceiverChoice {
        self.node.create(name, kind, vec![network]).unwrap();
        self.follow()
    }

    fn add(&mut self, name: &str, kind: ContainerKind) -> ReceiverChoice {
        self.add_to(self.plain.clone(), name, kind)
    }

    fn end(&mut self, name: &str) -> ReceiverChoice {
        let id = self.node.lab.state.containers().find(|found| found.name.as_str() == name).unwrap().id;
        self.node.lab.start(id).unwrap();
        self.node.lab.exit(id).unwrap();
        self.follow()
    }
}

fn guest() -> ContainerKind {
    ContainerKind::Vm(VmSpec::default())
}

fn container() -> ContainerKind {
    ContainerKind::Lab(LabSpec::default())
}

#[test]
fn the_sockets_return_only_after_all_guests_have_left() {
    let mut chooser = Chooser::new();
    assert_eq!(chooser.add("a", guest()), ReceiverChoice::Guests);
    assert_eq!(chooser.end("a"), ReceiverChoice::Guests);
    assert_eq!(chooser.add("b", guest()), ReceiverChoice::Guests);

    assert_eq!(chooser.add("web", container()), ReceiverChoice::Container);
    assert_eq!(chooser.end("web"), ReceiverChoice::Container);
    assert_eq!(chooser.add("c", guest()), ReceiverChoice::Container);
    assert_eq!(chooser.end("b"), ReceiverChoice::Container);

    assert_eq!(chooser.end("c"), ReceiverChoice::NoMembers);
    assert_eq!(chooser.add("d", guest()), ReceiverChoice::Guests);
}

#[test]
fn other_networks_and_ssh_relays_change_nothing() {
    let mut chooser = Chooser::new();
    let secret = chooser.network(ME, &[(ENCRYPTED_OPTION, "true")]);
    let bridge = to(chooser.node.lab.named("bridge"));
    assert_eq!(chooser.add_to(secret.clone(), "a", guest()), ReceiverChoice::NoMembers);
    assert_eq!(chooser.add_to(bridge.clone(), "b", guest()), ReceiverChoice::NoMembers);
    assert_eq!(chooser.add("c", guest()), ReceiverChoice::Guests);

    let relay = LabSpec { labels: [(RELAY_LABEL.into(), "c".into())].into(), ..LabSpec::default() };
    assert_eq!(chooser.add("relay", ContainerKind::Lab(relay)), ReceiverChoice::Guests);
    assert_eq!(chooser.add_to(secret, "d", container()), ReceiverChoice::Guests);
    assert_eq!(chooser.add_to(bridge, "e", container()), ReceiverChoice::Guests);
}

#[test]
fn static_remotes_and_local_parents_need_the_device() {
    let [far, near] = [1, 2].map(|node| info(node).name);
    let lan = |node| vec![(LAN_OPTION, "on"), (PARENT_OPTION, "eth1"), (PARENT_NODE_OPTION, node)];
    for (creator, options, expected) in [
        (ME, vec![(VXLAN_REMOTE_OPTION, "198.51.100.9")], ReceiverChoice::StaticRemote),
        (ME, lan(near.as_str()), ReceiverChoice::Lan),
        (NodeId(1), lan(far.as_str()), ReceiverChoice::Guests),
    ] {
        let mut chooser = Chooser::new();
        assert_eq!(chooser.add("a", guest()), ReceiverChoice::Guests);
        let network = chooser.network(creator, &options);
        assert_eq!(chooser.add_to(network, "b", guest()), expected, "{options:?}");
    }
}
