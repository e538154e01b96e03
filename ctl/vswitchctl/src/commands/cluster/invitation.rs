//! Instructions for adding nodes, modeled on the output of `docker swarm init`.

use std::net::SocketAddr;

use vswitch_proto::api::{ClusterFounded, JoinToken};
use vswitch_proto::command::Role;

/// Returns the instructions that are printed after a cluster is created.
pub fn invitation(founded: &ClusterFounded) -> String {
    let learner = "To add a node that does not vote, run 'vswitchctl cluster token show --role learner' and follow the \
                   instructions.";
    format!("{}\n{learner}\n", how_to_join(Role::Voter, &founded.token, founded.address))
}

/// Returns the instructions for adding a node with the given role.
pub fn how_to_join(role: Role, token: &JoinToken, address: SocketAddr) -> String {
    let what = match role {
        Role::Voter => "a node to this cluster",
        Role::Learner => "a node that does not vote",
    };
    let JoinToken(token) = token;
    format!(
        "To add {what}, run the following command there:\n\n    vswitchctl cluster join --token {token} {address}\n"
    )
}

#[cfg(test)]
mod tests {
    use vswitch_proto::id::{ClusterId, NodeId};

    use super::*;

    #[test]
    fn the_invitation_is_dockers() {
        let founded = ClusterFounded {
            warnings: Vec::new(),
            cluster: ClusterId([1; 16]),
            node: NodeId(1),
            address: ([10, 8, 0, 1], 7946).into(),
            token: JoinToken("vswitch-1-voter-aa-bb".into()),
        };
        assert_eq!(
            invitation(&founded),
            "To add a node to this cluster, run the following command there:\n\n    \
             vswitchctl cluster join --token vswitch-1-voter-aa-bb 10.8.0.1:7946\n\n\
             To add a node that does not vote, run 'vswitchctl cluster token show --role learner' and follow the \
             instructions.\n"
        );
    }
}
