//! Gives a lab's nodes the addresses, routes and names of the topology file.

use vswitch_cli::client::Call;
use vswitch_cli::failure::Failure;
use vswitch_lab::Node;

use super::Creator;
use crate::link_addresses::{self, HostsFile};

impl Creator {
    fn hosts_file(&self) -> HostsFile {
        HostsFile::of(self.records.lab_directory())
    }

    /// Returns the flags of `run` that mount the lab's hosts file, if the node gets it.
    pub(super) fn hosts_flags(&self, node: &Node) -> Vec<String> {
        if node.extras.has_lab_hosts { self.hosts_file().flags().into() } else { Vec::new() }
    }

    /// Returns the label that names the lab's hosts file, if the node gets it.
    pub(super) fn hosts_label(&self, node: &Node) -> Option<(String, String)> {
        node.extras.has_lab_hosts.then(|| self.hosts_file().label())
    }

    pub(super) async fn record_addresses(&self) -> Result<(), Failure> {
        let addressing = &self.lab.addressing;
        link_addresses::extend(&self.client, self.lab.name.as_str(), addressing.nodes()).await?;
        if addressing.has_routes {
            self.hosts_file().write(&addressing.hosts_file())?;
        }
        Ok(())
    }

    pub(super) async fn prune_addresses(&self) -> Result<(), Failure> {
        if !self.lab.addressing.has_routes {
            self.hosts_file().remove();
        }
        link_addresses::store(&self.client, self.lab.name.as_str(), &self.lab.addressing.nodes()).await
    }

    pub(super) async fn route(&self, node: &Node) -> Result<(), Failure> {
        let routing = self.lab.addressing.routing(node);
        let call = Call::put(&["containers", &self.current_name(&node.name), "routing"]).body(&routing);
        match self.client.perform_for_warnings(call).await {
            Ok(warnings) => {
                warnings.iter().for_each(|warning| self.warn_once(format!("node {}: {warning}", node.name)));
                Ok(())
            }
            // A later step reports the exit, with the node's output, unless the node is meant to exit.
            Err(_) if self.container(node).await?.process().await?.has_exited => Ok(()),
            Err(failure) => Err(failure),
        }
    }
}
