//! Gives a lab's interfaces the impairments of the topology file, and carries the user's own over to interfaces that are replaced.

use std::sync::PoisonError;

use vswitch_cli::failure::{Failure, UNREACHABLE, complain, warn};
use vswitch_lab::netem::is_of_lab;
use vswitch_lab::{NetworkMode, Node};
use vswitch_proto::api::Impaired;
use vswitch_proto::command::{HOST_NAMESPACE, Impairment, ImpairmentRule};
use vswitch_proto::id::Name;

use super::Creator;
use crate::container::Container;
use crate::discovery::NodeStatus;
use crate::impairments;
use crate::kept_impairments::Setting;
use crate::remove::Remover;

impl Creator {
    /// Keeps the user's settings of a node that is about to be removed.
    pub(super) fn keep_for_new_node(&self, status: &NodeStatus) -> Result<(), Failure> {
        if self.reconfigure {
            return Ok(());
        }

        // A container outside the lab loses only the lab's links.
        let rows =
            status.impaired.iter().filter(|row| status.is_own || status.links.contains_key(&row.network));
        let settings = rows.filter_map(|row| self.setting(status, row).of_user());
        self.keep(&status.node, settings)
    }

    /// Keeps the user's settings of the links that a running node is about to lose.
    pub(super) fn keep_for_new_links(&self, status: &NodeStatus, networks: &[Name]) -> Result<(), Failure> {
        let rows = status.impaired.iter().filter(|row| networks.contains(&row.network));
        self.keep(&status.node, rows.filter_map(|row| self.setting(status, row).of_user()))
    }

    /// Keeps all settings of the network namespace that a restarted Docker or Podman container has left.
    pub(super) fn keep_for_new_namespace(&self, status: &NodeStatus) -> Result<(), Failure> {
        let rows = status.impaired.iter().filter(|row| status.adopted == Some(row.container_id.to_string()));
        self.keep(&status.node, rows.map(|row| self.setting(status, row)))
    }

    fn setting(&self, status: &NodeStatus, row: &Impaired) -> Setting {
        Setting::of(row, self.lab.links_of(&status.node).contains_key(&row.network))
    }

    /// Stores the settings whose interfaces will exist again, and names the others. If the node is not in this host's part of
    /// the lab, the [agent](crate::agent) decides at the end, because it knows whether the node has moved.
    fn keep(&self, name: &str, settings: impl Iterator<Item = Setting>) -> Result<(), Failure> {
        let node = self.lab.nodes.get(name);
        let is_managed = node.is_some_and(|node| node.network_mode == NetworkMode::Management);

        let mut kept = Vec::new();
        for setting in settings {
            if node.is_none()
                || setting.is_link
                || is_managed && setting.network == self.lab.management.network
            {
                kept.push(setting);
            } else {
                setting.report_loss(
                    name,
                    format_args!("the file does not connect the node to {}", setting.network),
                );
            }
        }

        self.kept.add(name, kept)
    }

    /// Gives a node's new interfaces the settings that were kept for them, and names those that vswitchd refuses.
    pub(super) async fn restore_kept(&self, node: &Node) -> Result<(), Failure> {
        let settings = self.kept.get(&node.name)?;
        if settings.is_empty() {
            return Ok(());
        }

        let in_daemon = self.name_in_daemon(node).await?;
        for setting in &settings {
            // The engine connects a node to the management network, which may use vswitch's plugin.
            let is_of_engine = node.image.is_some() && !setting.is_link;
            let container = if is_of_engine { node.container.as_str() } else { &in_daemon };
            match self.restore_setting(container, setting).await {
                Err(failure) if failure.code() == UNREACHABLE => return Err(failure),
                Err(failure) => setting.report_loss(&node.name, failure),
                Ok(()) => self.report_restored(&node.name, setting),
            }
        }

        self.restored.lock().unwrap_or_else(PoisonError::into_inner).insert(node.name.clone(), settings);
        self.kept.remove(&node.name)
    }

    /// Returns the user's impairment in a setting, if the topology file has one that takes its place.
    fn replaced_part(&self, node: &str, setting: &Setting) -> Option<Setting> {
        let end = self.lab.networks.get(&setting.network)?.ends.get(node)?;
        setting.clone().of_user()?.replaced_by(end)
    }

    fn report_restored(&self, node: &str, setting: &Setting) {
        let is_replaced = self.replaced_part(node, setting).is_some();
        let kept = if is_replaced { setting.clone().link_state() } else { setting.clone().of_user() };
        if let Some(kept) = kept {
            complain(format_args!("keeping the impairment of {node}:{kept}"));
        }
    }

    /// Names the restored impairments in these networks that give way to those of the topology file.
    fn report_replaced(&self, node: &str, networks: &[Name]) {
        let restored = self.restored.lock().unwrap_or_else(PoisonError::into_inner);
        let settings = restored.get(node).into_iter().flatten();
        for setting in settings.filter(|setting| networks.contains(&setting.network)) {
            if let Some(replaced) = self.replaced_part(node, setting) {
                replaced.report_loss(node, "the file has its own netem for this interface");
            }
        }
    }

    async fn restore_setting(&self, container: &str, setting: &Setting) -> Result<(), Failure> {
        let mut result = Ok(());
        for call in setting.calls(container) {
            // A link must stay down even if its impairment is refused.
            result = result.and(self.client.perform(call).await);
        }
        result
    }

    /// Returns the rules that an interface had before this command, or before an earlier command removed it.
    fn earlier_rules(&self, node: &str, network: &Name, remover: &Remover) -> Vec<ImpairmentRule> {
        if let Some(rules) = remover.status(node).and_then(|status| status.rules.get(network)) {
            return rules.clone();
        }

        let restored = self.restored.lock().unwrap_or_else(PoisonError::into_inner);
        let settings = restored.get(node).into_iter().flatten();
        settings.filter(|setting| setting.network == *network).filter_map(Setting::rule).collect()
    }

    /// Returns the name by which `vswitchd` knows a node's interfaces.
    async fn name_in_daemon(&self, node: &Node) -> Result<String, Failure> {
        Ok(match self.container(node).await? {
            Container::Host => HOST_NAMESPACE.into(),
            Container::Builtin(_, name) => name,
            Container::Engine(..) => self.current_name(&node.name),
        })
    }

    /// Returns an end of a link with the rules of the topology file, and then the user's partitions, which those would replace.
    fn impaired_end(&self, node: &str, network: &Name, remover: &Remover) -> vswitch_lab::End {
        let mut end = self.lab.networks[network].ends[node].clone();
        let earlier = self.earlier_rules(node, network, remover).into_iter();
        end.rules
            .extend(earlier.filter(|rule| rule.impairment.is_partition() && !is_of_lab(&rule.impairment)));
        end
    }

    pub(super) async fn impair(
        &self,
        node: &Node,
        networks: &[Name],
        remover: &Remover,
    ) -> Result<(), Failure> {
        let container = self.name_in_daemon(node).await?;
        let status = remover.status(&node.name);
        self.report_replaced(&node.name, networks);

        for network in networks {
            // Settings that impair nothing remove those of an earlier `lab up`. The user's own stay.
            let mut end = self.impaired_end(&node.name, network, remover);
            if status.and_then(|status| status.impairments.get(network)).is_some_and(is_of_lab) {
                end.netem.get_or_insert_default();
            }
            let old = status.and_then(|status| status.rules.get(network)).into_iter().flatten();
            for rule in old.filter(|rule| is_of_lab(&rule.impairment)) {
                end.rules.insert(0, ImpairmentRule::new(rule.to.clone(), Impairment::default()));
            }

            for call in impairments::set_end(&container, network, &end, impairments::now_ms()) {
                // The daemon's warnings begin with the temporary name of the node's container.
                let place = format!("{container}:{network}");
                for warning in self.client.perform_for_warnings(call).await? {
                    warn(warning.replacen(&place, &format!("{}:{}", node.name, end.interface), 1));
                }
            }
        }
        Ok(())
    }

    /// Starts the schedules and traces of these links over, all at the same time. Each link is given by its node and its network.
    pub async fn restart_schedules(
        &self,
        links: &[(String, Name)],
        start_ms: u64,
        remover: &Remover,
    ) -> Result<(), Failure> {
        for (node, network) in links {
            let container = self.name_in_daemon(&self.lab.nodes[node]).await?;
            for call in impairments::set_end(
                &container,
                network,
                &self.impaired_end(node, network, remover),
                start_ms,
            ) {
                match self.client.perform(call).await {
                    // The node has already exited.
                    Err(failure) if failure.is_not_found() => {}
                    result => result?,
                }
            }
        }
        Ok(())
    }
}
