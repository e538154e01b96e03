//! `vswitchctl flow ls`. The rows are API types, so templates use the API's field names.

use vswitch_proto::api::FlowList;

use crate::args::FlowCommand;
use crate::client::{Call, Client};
use crate::failure::{Failure, print, warn};
use crate::listing::Listing;

const FLOWS: Listing = Listing {
    columns: &[
        ("PROTOCOL", "{{.protocol}}"),
        ("CONTAINER", "{{.container}}"),
        ("ADDRESS", "{{.address}}"),
        ("REMOTE", "{{if .remote}}{{.remote}}{{else}}*{{end}}"),
        ("HOST", "{{if .host}}{{.host}}{{else}}-{{end}}"),
        ("STATE", "{{.state}}"),
        ("PATH", "{{.path}}{{if .reason}} ({{.reason}}){{end}}"),
        ("SENT", "{{.sent_bytes}}"),
        ("RECEIVED", "{{.received_bytes}}"),
        ("AGE", "{{.age_s}} s"),
    ],
    fields: "protocol container container_id network network_id port address remote host state path reason \
             sent_bytes received_bytes age_s idle_s",
    headings: &[
        ("sent_bytes", "SENT"),
        ("received_bytes", "RECEIVED"),
        ("age_s", "AGE (S)"),
        ("idle_s", "IDLE (S)"),
    ],
    quiet: "{{if .host}}{{.host}}{{else}}-{{end}}",
};

pub async fn execute(client: &Client, command: FlowCommand) -> Result<u8, Failure> {
    let FlowCommand::Ls { container, quiet, format } = command;
    let mut call = Call::get(&["flows"]);
    if let Some(container) = container {
        call = call.query("container", &container);
    }
    let list: FlowList = client.fetch(call).await?;
    print(FLOWS.print(&format, quiet, &list.flows)?)?;
    if list.more > 0 {
        warn(format_args!(
            "{} more flows are not shown; use --container to list the flows of one container",
            list.more
        ));
    }
    Ok(0)
}

#[cfg(test)]
mod tests {
    use vswitch_proto::api::Flow;
    use vswitch_proto::id::{ContainerId, NetworkId, PortId};

    use super::*;

    #[test]
    fn flows_are_listed() {
        let flow = |remote: Option<&str>| Flow {
            protocol: if remote.is_some() { "tcp" } else { "udp" }.into(),
            container: "web".parse().unwrap(),
            container_id: ContainerId([2; 32]),
            network: "bridge".parse().unwrap(),
            network_id: NetworkId([1; 32]),
            port: PortId(7),
            address: "172.17.0.2:40000".parse().unwrap(),
            remote: remote.map(|remote| remote.parse().unwrap()),
            host: "192.0.2.1:5000".parse().ok(),
            state: "established".into(),
            path: "kernel".into(),
            reason: String::new(),
            sent_bytes: 10,
            received_bytes: 2000,
            age_s: 61,
            idle_s: 1,
        };
        let by_socket = Flow { path: "socket".into(), reason: "few datagrams".into(), ..flow(None) };
        let flows = [flow(Some("203.0.113.1:80")), by_socket];
        let print = |format: &str, quiet| FLOWS.print(&format.parse().unwrap(), quiet, &flows).unwrap();
        assert_eq!(
            print("table", false),
            "PROTOCOL   CONTAINER   ADDRESS            REMOTE           HOST             STATE         PATH                     SENT      RECEIVED   AGE\n\
             tcp        web         172.17.0.2:40000   203.0.113.1:80   192.0.2.1:5000   established   kernel                   10        2000       61 s\n\
             udp        web         172.17.0.2:40000   *                192.0.2.1:5000   established   socket (few datagrams)   10        2000       61 s\n"
        );
        assert_eq!(print("table", true), "192.0.2.1:5000\n192.0.2.1:5000\n");
        assert_eq!(
            print("table {{.remote}}\\t{{.idle_s}}", false).lines().next(),
            Some("REMOTE           IDLE (S)")
        );
        let line = print("json", false);
        assert_eq!(serde_json::from_str::<Flow>(line.lines().next().unwrap()).unwrap(), flows[0]);
    }
}
