//! Creating a cluster, either empty or from a snapshot.
#![forbid(unsafe_code)]

use tokio::time::Instant;
use vswitch_proto::api::{ClusterFounded, JoinToken};
use vswitch_proto::command::{Role, SharedChange};
use vswitch_proto::id::ClusterId;
use vswitch_proto::stored::newest;

use super::address::OwnAddress;
use super::error::{ClusterError, Effect};
use super::lifecycle::LOG;
use super::snapshot::{self, SnapshotFileError};
use super::{ClusterHandle, damage};
use crate::identity::{Authority, Identity, make_private_dir, new_key};
use crate::lock;
use crate::log::{InitialLog, create};
use vswitch_state::shared::Shared;
use vswitch_sys::task;

impl ClusterHandle {
    /// Creates a cluster with this node as its first member. If this node is already the only member of a cluster, returns that
    /// cluster and its join token.
    ///
    /// `chosen` is the address to use if the daemon's configuration specifies none. The only member of a cluster switches to it.
    pub async fn init(&self, chosen: Option<OwnAddress>) -> Result<ClusterFounded, ClusterError> {
        let membership_lock = self.0.membership_lock.lock().await;
        if chosen.or(self.own_address()).is_none() {
            return Err(ClusterError::NotListening);
        }

        let Ok(member) = self.member() else {
            drop(membership_lock);
            let state = match self.damage() {
                Some(message) => {
                    damage::state_of_sole_node(&self.0.config).ok_or(ClusterError::Damaged(message))?
                }
                None => Shared::new(),
            };
            return self.create_cluster(state, chosen).await;
        };

        let identity = member.identity();
        if member.state().nodes().any(|node| node.id != member.node) {
            return Err(ClusterError::InACluster(identity.cluster));
        }

        let token = self.token(Role::Voter).await?.token;
        if let Some(chosen) = chosen
            && self.own_address() != Some(chosen)
        {
            member.move_to(chosen).await?;
            member.update_info().await?;
        }

        let address = self.0.config.address();
        Ok(ClusterFounded {
            cluster: identity.cluster,
            node: member.node,
            address,
            token,
            warnings: Vec::new(),
        })
    }

    /// Creates a single-node cluster if this node is not in a cluster, because overlay networks need one. The creation completes
    /// even if the caller is canceled, because partial files would block the next attempt.
    pub async fn ensure_cluster(&self) -> Result<(), ClusterError> {
        match self.member() {
            Err(ClusterError::NotInACluster) => {}
            found => return found.map(drop),
        }
        let founder = self.clone();
        match task::spawn(async move { founder.create_for_network().await }).await {
            Ok(founded) => founded,
            Err(error) => match error.try_into_panic() {
                Ok(panic) => std::panic::resume_unwind(panic),
                // The daemon is stopping.
                Err(_) => Err(ClusterError::NotInACluster),
            },
        }
    }

    async fn create_for_network(&self) -> Result<(), ClusterError> {
        match self.create_cluster(Shared::new(), None).await {
            Ok(_) => {
                tracing::warn!(
                    "created a single-node cluster for an overlay network: see `vswitchctl cluster init` to let other nodes \
                     join; to join a different cluster, remove the network first"
                );
                Ok(())
            }
            // A concurrent request has already created a cluster.
            Err(ClusterError::InACluster(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Creates a cluster from the networks in a snapshot. All other nodes must rejoin. If the snapshot contains a node with this
    /// node's name, this node takes over its ID and its address allocations.
    /// `chosen` is the address to use if the daemon's configuration specifies none.
    pub async fn restore(
        &self,
        bytes: &[u8],
        chosen: Option<OwnAddress>,
    ) -> Result<ClusterFounded, ClusterError> {
        self.create_cluster(snapshot::read(bytes)?.state, chosen).await
    }

    async fn create_cluster(
        &self,
        mut state: Shared,
        chosen: Option<OwnAddress>,
    ) -> Result<ClusterFounded, ClusterError> {
        let _membership_lock = self.0.membership_lock.lock().await;
        let config = &self.0.config;
        if let Ok(member) = self.member() {
            return Err(ClusterError::InACluster(member.identity().cluster));
        }

        // A node with damaged files may still know its address.
        let chosen = chosen.or(*lock(&config.host_info.address));
        let now_ms = (config.clock)();
        let cluster = ClusterId(rand::random());
        let authority = Authority::create(cluster, now_ms)?;
        let info = config.info_at(chosen.map_or(config.address(), OwnAddress::advertised));

        let node = snapshot::reduce(&mut state, None, &info, authority.certificate(), now_ms)
            .map_err(SnapshotFileError::Misfit)?;
        let raise = SharedChange::RaiseLevel { level: newest() };
        snapshot::apply(&mut state, node, raise, now_ms).map_err(SnapshotFileError::Misfit)?;

        let (key, public_key) = new_key()?;
        let issued = authority.sign(node, &public_key, now_ms)?;
        let certificate = authority.certificate().to_vec();
        let trusted = vec![certificate.clone()];
        let cross = Vec::new();
        let identity =
            Identity { cluster, recoveries: 0, node, issued, key, authority: certificate, cross, trusted };
        let token = authority.token(Role::Voter, state.token_epoch(Role::Voter)).reveal();

        self.remove_member().await?;
        make_private_dir(&config.dir)?;
        task::block_in_place(|| create(&config.dir.join(LOG), node, InitialLog::founder(&state)))?;
        authority.save(&config.dir)?;
        self.enter(identity, chosen).await?;

        let member = self.member()?;
        let deadline = Instant::now() + config.timeout;
        if member.wait_for(deadline, |view| view.status.leader == Some(node)).await.is_none() {
            return Err(member.no_quorum(Effect::Open));
        }

        let address = config.address();
        let token = JoinToken(token);
        Ok(ClusterFounded { cluster, node, address, token, warnings: Vec::new() })
    }
}
