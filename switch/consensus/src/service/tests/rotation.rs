//! Tests of CA rotation, including nodes that are offline during the rotation.

use super::*;
use crate::identity::{Identity, new_key};

async fn rotated(hosts: &[Host], generation: u64) {
    for host in hosts {
        let is_done = || {
            let state = host.state();
            let authorities = state.authorities().unwrap();
            authorities.generation == generation
                && authorities.former.is_empty()
                && host.member().unwrap().identity().trusted == [authorities.current.clone()]
                && host.member().unwrap().identity().authority == authorities.current
        };
        eventually("the new authority", async || is_done()).await;
    }
}

/// Waits until every node except `away` has a certificate from the new CA.
async fn wait_for_the_others(host: &Host, away: NodeId) {
    eventually("the others to have new certificates", async || host.state().behind_authority().eq([away]))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rotation_of_the_authority_interrupts_nothing() {
    let mut hosts = cluster(3).await;
    let old = hosts[0].token(Role::Voter).await.unwrap().token;
    let rotation = hosts[1].rotate_authority().await.unwrap();
    assert_eq!(rotation.generation, 2, "{rotation:?}");
    rotated(&hosts, 2).await;
    hosts[2].network("n1").await.unwrap();

    let new = hosts[2].token(Role::Voter).await.unwrap().token;
    assert!(new.0.contains(&rotation.authority), "the token has the digest of the authority");
    let fresh = Host::new("fresh").await;
    refused(&fresh, &join(&hosts[0], &old), "the join token is current").await;
    fresh.join(&join(&hosts[0], &new), None).await.unwrap();
    hosts.push(fresh);
    voters(&hosts, 4).await;

    // Every voter has the CA key, so any leader can sign certificates, even after a restart.
    for host in &hosts {
        eventually("the key", async || host.member().unwrap().present_authority().is_some()).await;
    }
    for host in &mut hosts {
        host.stop().await;
    }
    for host in &mut hosts {
        host.start().await;
    }
    hosts[1].network("n2").await.unwrap();
    let rotation = hosts[3].rotate_authority().await.unwrap();
    assert_eq!(rotation.generation, 3);
    rotated(&hosts, 3).await;
    // No rotation is in progress.
    let finished = hosts[0].drop_former_authority().await.unwrap();
    assert_eq!((finished.generation, finished.former_is_trusted), (3, false));
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_missed_a_rotation_reconnects_while_the_former_authority_is_trusted() {
    let mut hosts = cluster(3).await;
    hosts[2].stop().await;
    let rotation = hosts[0].rotate_authority().await.unwrap();
    assert!(rotation.former_is_trusted && rotation.waiting.contains(&"host3".parse().unwrap()));
    wait_for_the_others(&hosts[0], NodeId(3)).await;
    let error = hosts[0].rotate_authority().await.unwrap_err();
    assert!(error.to_string().contains("is already being rotated"), "{error}");
    eventually("the advice", async || {
        let problems = hosts[1].health().await.unwrap().problems;
        problems.iter().any(|problem| problem.contains("host3") && problem.contains("ca rotate"))
    })
    .await;

    hosts[2].start().await;
    rotated(&hosts, 2).await;
    hosts[2].network("n1").await.unwrap();
    wait_until_healthy(&hosts).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_missed_a_rotation_for_too_long_learns_what_to_do() {
    let mut hosts = cluster(3).await;
    hosts[2].stop().await;
    hosts[0].rotate_authority().await.unwrap();
    wait_for_the_others(&hosts[0], NodeId(3)).await;
    let finished = hosts[1].drop_former_authority().await.unwrap();
    assert_eq!((finished.waiting.len(), finished.former_is_trusted), (1, false));
    // A node that still trusts the previous CA would accept the third node.
    rotated(&hosts[..2], 2).await;
    hosts[1].network("n1").await.unwrap();

    hosts[2].start().await;
    eventually("the refusal", async || hosts[2].status(true).await.membership == Membership::Fenced).await;
    let error = hosts[2].network("n2").await.unwrap_err();
    assert!(matches!(error, ClusterError::Fenced(Refusal::Distrusted)), "{error}");
    assert!(error.to_string().contains("cluster leave --force"), "{error}");
    // The node is still a member. It must be removed to free its name before it can rejoin.
    hosts[0].remove("host3", true).await.unwrap();
    hosts[2].leave(true).await.unwrap();
    let token = hosts[0].token(Role::Voter).await.unwrap().token;
    hosts[2].join(&join(&hosts[1], &token), None).await.unwrap();
    hosts[2].network("n2").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn certificate_that_the_former_authority_issues_anew_gets_nothing() {
    let mut hosts = cluster(3).await;
    eventually("the key", async || hosts[2].member().unwrap().authority().is_some()).await;
    let former = hosts[2].member().unwrap().authority().unwrap();
    hosts[2].stop().await;
    hosts[0].rotate_authority().await.unwrap();
    wait_for_the_others(&hosts[0], NodeId(3)).await;

    let dir = hosts[2].config.dir.clone();
    let recorded = Identity::load(&dir).unwrap().unwrap();
    let (key, public_key) = new_key().unwrap();
    let issued = former.sign(NodeId(3), &public_key, now_ms()).unwrap();
    Identity { issued, key, ..recorded.clone() }.save(&dir).unwrap();
    hosts[2].start().await;

    let unrecorded = hosts[2].member().unwrap();
    eventually("the refusal", async || unrecorded.fenced() == Some(Refusal::Distrusted)).await;
    for voter in &hosts[..2] {
        let voter = voter.member().unwrap();
        assert!(unrecorded.call(voter.node, Request::Authority, LONG).await.is_err());
        eventually("the refusal in the other direction", async || {
            let outcome = voter.call(NodeId(3), Request::NodeReport, LONG).await;
            outcome.unwrap_err().to_string().contains("has no certificate from this cluster")
        })
        .await;
    }
    assert_eq!(unrecorded.authority().unwrap().certificate(), former.certificate());

    hosts[2].stop().await;
    recorded.save(&dir).unwrap();
    hosts[2].start().await;
    rotated(&hosts, 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rotations_in_quick_succession_lock_no_node_out() {
    let hosts = cluster(3).await;
    for _ in 0..3 {
        eventually("a rotation", async || hosts[0].rotate_authority().await.is_ok()).await;
    }
    rotated(&hosts, 4).await;
    wait_until_healthy(&hosts).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_voters_get_keys_and_tokens() {
    let mut hosts = cluster(3).await;
    let token = hosts[0].token(Role::Learner).await.unwrap().token;
    let learner = Host::new("learner").await;
    learner.join(&join(&hosts[0], &token), None).await.unwrap();
    eventually("the learner", async || hosts[1].state().nodes().count() == 4).await;
    let ask = async |host: &Host, request: Request| {
        let members = (learner.member().unwrap(), host.member().unwrap().node);
        let deadline = Instant::now() + LONG;
        // A call fails if the node does not know the learner yet, or if it is replacing its connections.
        loop {
            match members.0.call(members.1, request.clone(), LONG).await {
                Ok(response) => break response,
                Err(error) => assert!(Instant::now() < deadline, "{error}"),
            }
            sleep(Duration::from_millis(20)).await;
        }
    };
    // A node may be without a leader for a moment.
    let told = async |at: Option<usize>, request: Request, expected: Response| {
        eventually(&format!("{expected:?} to {request:?}"), async || {
            let at = match at {
                Some(at) => at,
                None => leader(&hosts).await,
            };
            ask(&hosts[at], request.clone()).await == expected
        })
        .await;
    };
    let not_a_voter = Response::Denied(Denied::VotersOnly);
    for (at, host) in hosts.iter().enumerate() {
        told(Some(at), Request::Authority, not_a_voter.clone()).await;
        eventually("the key", async || host.member().unwrap().authority().is_some()).await;
        let key = host.member().unwrap().authority().unwrap().key();
        told(Some(at), Request::NextAuthority(key), Response::Denied(Denied::NotAllowed)).await;
    }
    let stamp = learner.member().unwrap().new_stamp(RequestId([3; 16]));
    for manage in [
        ManagementRequest::ShowToken(Role::Voter),
        ManagementRequest::ShowToken(Role::Learner),
        ManagementRequest::RotateToken { role: Role::Voter, stamp },
        ManagementRequest::RotateAuthority { stamp },
        ManagementRequest::DropAuthority,
        ManagementRequest::Promote(NodeId(4)),
    ] {
        told(None, Request::Manage(manage), not_a_voter.clone()).await;
    }
    let grab = SharedChange::DropAuthority { generation: 1 };
    let error = learner.propose(grab, RequestId([4; 16])).await.unwrap_err();
    assert!(matches!(error, ClusterError::Denied(Denied::NotAllowed)), "{error}");

    // A voter without a quorum cannot know the current voters, so it gives the CA key to no one, not even to voters.
    let leading = leader(&hosts).await;
    for at in (0..3).filter(|at| *at != leading) {
        hosts[at].stop().await;
    }
    eventually("no word", async || ask(&hosts[leading], Request::Authority).await == Response::Busy).await;
    let answer = ask(&hosts[leading], Request::Manage(ManagementRequest::ShowToken(Role::Voter))).await;
    assert!(matches!(answer, Response::NotLeader { .. }), "{answer:?}");
}
