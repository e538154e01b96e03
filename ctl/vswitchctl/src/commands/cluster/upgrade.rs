//! `vswitchctl cluster upgrade`: shows the progress of a rolling upgrade, or commits it.

use vswitch_proto::api::{ClusterLevels, NodeLevels};

use crate::client::{Call, Client};
use crate::failure::{Failure, print};
use crate::listing::{ItemFormat, show};
use crate::table::layout;

/// Shows the versions of all nodes. With `commit`, it first raises the cluster's protocol level.
pub async fn execute(client: &Client, commit: bool, format: Option<&ItemFormat>) -> Result<u8, Failure> {
    let path = ["cluster", "upgrade"];
    let call = if commit { Call::post(&path) } else { Call::get(&path) };
    let levels: ClusterLevels = client.fetch(call).await?;
    print(show(format, &levels, text)?)?;
    Ok(0)
}

fn text(levels: &ClusterLevels) -> String {
    let ClusterLevels { level, possible, newest, nodes } = levels;
    let mut rows = vec![["ID", "NAME", "VERSION", "LEVELS"].map(String::from).to_vec()];
    rows.extend(nodes.iter().map(|node| {
        let reads = match node {
            NodeLevels { oldest, newest, .. } if oldest == newest => oldest.to_string(),
            NodeLevels { oldest, newest, .. } => format!("{oldest} to {newest}"),
        };
        vec![node.id.0.to_string(), node.name.to_string(), node.version.clone(), reads]
    }));

    let next = if possible > level {
        format!(
            "Every node supports level {possible}. When you are sure that no node will be downgraded, run:\n\n    \
             vswitchctl cluster upgrade --commit\n"
        )
    } else if newest > level {
        let behind = nodes.iter().filter(|node| node.newest < *newest);
        let behind: Vec<String> = behind.map(|node| format!("{} ({})", node.name, node.version)).collect();
        format!("To raise the cluster to level {newest}, update vswitchd first on: {}\n", behind.join(", "))
    } else {
        "No node supports a higher level, so there is nothing to commit.\n".into()
    };

    format!("The cluster is at level {level}.\n\n{}\n{next}", layout(&rows))
}

#[cfg(test)]
mod tests {
    use vswitch_proto::id::NodeId;

    use super::*;

    fn levels(newest: [u8; 2]) -> ClusterLevels {
        let node = |id: u64, newest: u8| NodeLevels {
            id: NodeId(id),
            name: format!("host{id}").parse().unwrap(),
            version: format!("0.{newest}.0"),
            oldest: 5,
            newest,
        };
        let [one, two] = newest;
        ClusterLevels {
            level: 5,
            possible: one.min(two),
            newest: one.max(two),
            nodes: vec![node(1, one), node(2, two)],
        }
    }

    #[test]
    fn the_next_step_is_named() {
        let half = text(&levels([6, 5]));
        let expected = "The cluster is at level 5.\n\n\
            ID        NAME      VERSION   LEVELS\n\
            1         host1     0.6.0     5 to 6\n\
            2         host2     0.5.0     5\n\n\
            To raise the cluster to level 6, update vswitchd first on: host2 (0.5.0)\n";
        assert_eq!(half, expected);
        assert!(text(&levels([6, 6])).ends_with("\n    vswitchctl cluster upgrade --commit\n"));
        assert!(text(&levels([5, 5])).ends_with("there is nothing to commit.\n"));
    }
}
