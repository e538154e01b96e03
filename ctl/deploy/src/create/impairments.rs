//! Gives a lab's interfaces the impairments of the topology file, and carries the user's own over to interfaces that are replaced.

use std::sync::PoisonError;

use vswitch_cli::failure::{Failure, UNREACHABLE, complain, warn};
use vswitch_lab::{End, NetworkMode, Node};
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
        let settings = self.settings(status, |row| status.is_own || status.links.contains_key(&row.network));
        self.keep(&status.node, Setting::all_of_user(&settings))
    }

    /// Keeps the user's settings of the links that a running node is about to lose.
    pub(super) fn keep_for_new_links(&self, status: &NodeStatus, networks: &[Name]) -> Result<(), Failure> {
        let settings = self.settings(status, |row| networks.contains(&row.network));
        self.keep(&status.node, Setting::all_of_user(&settings))
    }

    /// Keeps all settings of the network namespace that a restarted Docker or Podman container has left.
    pub(super) fn keep_for_new_namespace(&self, status: &NodeStatus) -> Result<(), Failure> {
        // vswitchd itself keeps the rules of the engine's interface.
        let settings = self.settings(status, |row| {
            status.adopted == Some(row.container_id.to_string()) && row.network != self.lab.management.network
        });
        self.keep(&status.node, settings)
    }

    fn settings(&self, status: &NodeStatus, is_selected: impl Fn(&Impaired) -> bool) -> Vec<Setting> {
        let rows: Vec<&Impaired> = status.impaired.iter().filter(|row| is_selected(row)).collect();
        let links = self.lab.links_of(&status.node);
        Setting::of_rows(&rows, |network| links.contains_key(network))
    }

    /// Stores the settings whose interfaces will exist again, and names the others. If the node is not in this host's part of
    /// the lab, the [agent](crate::agent) decides at the end, because it knows whether the node has moved.
    fn keep(&self, name: &str, settings: Vec<Setting>) -> Result<(), Failure> {
        let node = self.lab.nodes.get(name);
        let is_managed = node.is_some_and(|node| node.network_mode == NetworkMode::Management);

        let mut kept = Vec::new();
        for setting in settings {
            if node.is_none()
                || setting.is_link
                || is_managed && setting.network == self.lab.management.network
            {
                kept.push(setting);
            } else if let Some(setting) = setting.of_user() {
                setting.report_loss(
                    name,
                    format_args!("the file does not connect the node to {}", setting.network),
                );
            }
        }

        self.kept.add(name, kept)?;
        if self.kept.nodes().is_empty() { Ok(()) } else { self.kept.set_owner(&self.lab, &self.file) }
    }

    /// Gives a node's new interfaces the settings that were kept for them, and names those that vswitchd refuses.
    pub(super) async fn restore_kept(&self, node: &Node) -> Result<(), Failure> {
        let settings = self.kept.get(&node.name)?;
        if settings.is_empty() {
            return Ok(());
        }

        let in_daemon = self.name_in_daemon(node).await?;
        let mut restored = Vec::new();
        for kept in &settings {
            let end = self.end(&node.name, &kept.network);
            if let Some(replaced) = end.and_then(|end| kept.replaced_by(end, &settings)) {
                self.report_replaced(&node.name, &replaced);
            }
            let Some(setting) = end.map_or_else(|| Some(kept.clone()), |end| kept.updated(end, &settings))
            else {
                continue;
            };

            // The engine connects a node to the management network, which may use vswitch's plugin.
            let is_of_engine = node.image.is_some() && !setting.is_link;
            let container = if is_of_engine { node.container.as_str() } else { &in_daemon };
            match self.restore_setting(container, &setting).await {
                Err(failure) if failure.code() == UNREACHABLE => return Err(failure),
                Err(failure) => setting.report_loss(&node.name, failure),
                Ok(()) => {
                    if let Some(own) = setting.clone().of_user() {
                        complain(format_args!("keeping the impairment of {}:{own}", node.name));
                    }
                    restored.push(setting);
                }
            }
        }

        self.restored.lock().unwrap_or_else(PoisonError::into_inner).insert(node.name.clone(), restored);
        self.kept.remove(&node.name)
    }

    fn report_replaced(&self, node: &str, setting: &Setting) {
        self.warn_once(setting.describe_loss(node, "its netem in the file was edited"));
    }

    fn end(&self, node: &str, network: &Name) -> Option<&End> {
        self.lab.networks.get(network)?.ends.get(node)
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

    /// Returns an end of a link with the rules of the topology file, and then the user's partitions, which version 1.0.0-rc.1 of
    /// vswitchd would replace with those.
    fn impaired_end(&self, node: &str, network: &Name, remover: &Remover) -> End {
        let mut end = self.lab.networks[network].ends[node].clone();
        let earlier = self.earlier_rules(node, network, remover).into_iter();
        end.rules
            .extend(earlier.filter(|rule| rule.impairment.is_partition() && !rule.impairment.is_of_lab()));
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
        let earlier = status.map(|status| self.settings(status, |_| true)).unwrap_or_default();

        for network in networks {
            let end = &self.lab.networks[network].ends[&node.name];
            let mut edited = end.unimpaired();
            for setting in earlier.iter().filter(|setting| setting.network == *network) {
                let Some(replaced) = setting.replaced_by(end, &earlier) else { continue };
                match replaced.rule() {
                    Some(rule) => {
                        edited.rules.extend(end.rules.iter().find(|own| own.to == rule.to).cloned());
                    }
                    None => edited.netem = end.netem,
                }
                self.report_replaced(&node.name, &replaced);
            }

            let mut wanted = self.impaired_end(&node.name, network, remover);
            if let Some(status) = status {
                add_removals(&mut wanted, end, status, network);
            }

            let start_ms = impairments::now_ms();
            let mut calls = impairments::set_end(&container, network, &edited, start_ms, true);
            calls.extend(impairments::set_end(&container, network, &wanted, start_ms, false));
            for call in calls {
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
            let end = self.impaired_end(node, network, remover);
            for call in impairments::set_end(&container, network, &end, start_ms, false) {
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

/// Adds settings that impair nothing, which remove those of an earlier `lab up` that the topology file no longer has.
fn add_removals(end: &mut End, of_file: &End, status: &NodeStatus, network: &Name) {
    let removal = Impairment { has_topology_seed: true, ..Impairment::default() };
    if status.impairments.get(network).is_some_and(Impairment::is_of_lab) {
        end.netem.get_or_insert(removal);
    }

    for rule in status.rules.get(network).into_iter().flatten() {
        if rule.impairment.is_of_lab() && of_file.impairment_to(&rule.to).is_none() {
            end.rules.insert(0, ImpairmentRule::new(rule.to.clone(), removal));
        }
    }
}
