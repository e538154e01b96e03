//! The cluster's certificate authority (CA): the current CA, the previous CA while it is still trusted, and which nodes have a
//! certificate from the current CA.
//!
//! The state stores the certificates without parsing them, and does not store the private key. The
//! leader decides when to stop trusting the previous CA.

use std::sync::Arc;

use vswitch_proto::id::NodeId;

use super::{Rejected, Shared, SharedApplied};

pub const CERTIFICATE_BYTES_MAX: usize = 4096;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Authorities {
    /// Generation number of the current CA. It is 1 when the cluster is created, and increases with every rotation.
    pub generation: u64,
    /// Self-signed X.509 certificate of the current CA, in DER format.
    pub current: Vec<u8>,
    /// Certificate for the current CA's key, signed by the previous CA, for nodes that trust only the previous CA. Empty for the
    /// first CA.
    pub cross: Vec<u8>,
    /// Certificate of the previous CA while it is still trusted. Empty otherwise.
    pub former: Vec<u8>,
    pub rotated_at_ms: u64,
}

vswitch_proto::record!(unleveled Authorities { generation, current, cross, former, rotated_at_ms });

impl Authorities {
    pub fn trusted(&self) -> impl Iterator<Item = &[u8]> {
        [&self.current[..], &self.former[..]].into_iter().filter(|certificate| !certificate.is_empty())
    }

    pub(super) fn is_sound(&self) -> bool {
        let certificates = [&self.current, &self.cross, &self.former];
        self.generation > 0
            && !self.current.is_empty()
            && self.current != self.former
            && certificates.iter().all(|certificate| certificate.len() <= CERTIFICATE_BYTES_MAX)
    }
}

impl Shared {
    /// Returns the cluster's certificate authorities, or `None` before the cluster is created.
    pub fn authorities(&self) -> Option<&Authorities> {
        self.authorities.as_deref()
    }

    /// Returns the nodes that have not yet reported a certificate from the current CA.
    pub fn behind_authority(&self) -> impl Iterator<Item = NodeId> + Clone {
        let generation = self.authority_generation();
        self.nodes().filter(move |node| node.authority < generation).map(|node| node.id)
    }

    pub(super) fn authority_generation(&self) -> u64 {
        self.authorities().map_or(0, |authorities| authorities.generation)
    }

    pub(super) fn rotate_authority(
        &mut self,
        certificate: &[u8],
        cross: &[u8],
        at_ms: u64,
    ) -> Result<SharedApplied, Rejected> {
        let former = match self.authorities() {
            Some(before) if !before.former.is_empty() => return Err(Rejected::AuthorityRotates),
            Some(before) => before.current.clone(),
            None => Vec::new(),
        };

        let generation = self.authority_generation() + 1;
        let current = certificate.to_vec();
        let cross = cross.to_vec();
        let authorities = Authorities { generation, current, cross, former, rotated_at_ms: at_ms };
        if !authorities.is_sound() {
            return Err(Rejected::InvalidAuthority);
        }

        self.authorities = Some(Arc::new(authorities));
        Ok(SharedApplied::AuthorityRotated { generation })
    }

    pub(super) fn take_authority(&mut self, id: NodeId, generation: u64) -> Result<SharedApplied, Rejected> {
        let before = self.node(id).ok_or(Rejected::NotAMember(id))?;
        if generation > self.authority_generation() {
            return Err(Rejected::InvalidAuthority);
        }

        if generation > before.authority {
            let node = super::Node { authority: generation, ..before.clone() };
            self.nodes.insert(id, Arc::new(node));
        }
        Ok(SharedApplied::AuthorityTaken { node: id })
    }

    pub(super) fn drop_authority(&mut self, generation: u64) -> Result<SharedApplied, Rejected> {
        let Some(authorities) = &mut self.authorities else { return Err(Rejected::NoFormerAuthority) };
        if authorities.generation != generation || authorities.former.is_empty() {
            return Err(Rejected::NoFormerAuthority);
        }

        Arc::make_mut(authorities).former.clear();
        Ok(SharedApplied::AuthorityDropped { generation })
    }
}
