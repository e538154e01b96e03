//! Fuzz targets for Docker's plugin calls and for DNS queries from containers.

use std::sync::Arc;
use std::time::Instant;

use vswitch_datapath::gateway::dns;
use vswitch_datapath::tables::Names;
use vswitchd::docker::server as docker;

const CALLS: [&str; 13] = [
    "/NetworkDriver.CreateNetwork",
    "/NetworkDriver.DeleteNetwork",
    "/NetworkDriver.CreateEndpoint",
    "/NetworkDriver.DeleteEndpoint",
    "/NetworkDriver.Join",
    "/NetworkDriver.Leave",
    "/NetworkDriver.ProgramExternalConnectivity",
    "/NetworkDriver.GetCapabilities",
    "/IpamDriver.RequestPool",
    "/IpamDriver.ReleasePool",
    "/IpamDriver.RequestAddress",
    "/IpamDriver.ReleaseAddress",
    "/VolumeDriver.Create",
];

/// Sends the input as the body of each plugin call. The call must be accepted, or rejected with a one-line message.
pub fn docker_calls(data: &[u8]) {
    for path in CALLS {
        if let Err(refused) = docker::check(path, data) {
            let message = refused.to_string();
            assert!(!message.is_empty() && !message.contains('\n'), "{message:?}");
        }
    }
}

/// Resolves an arbitrary query. If there is a response, it must repeat the question and fit within the client's size limit.
pub fn dns(data: &[u8]) {
    let addresses: Vec<_> = (0..20u8).map(|n| [10, 0, 0, n].into()).collect();
    let docker = vec!["front".into()];
    let names = Names {
        network: "net".into(),
        docker,
        addresses: [("web".into(), addresses.into())].into(),
        aliases: [("shop.example".into(), vec![[10, 0, 0, 1].into()].into())].into(),
        containers: [([10, 0, 0, 1].into(), "web.net".into())].into(),
        subnets: "10.0.0.0/24".parse().into_iter().collect(),
        has_other_machines: false,
    };
    let server = dns::Server::Gateway;
    let names = vec![&names];
    let mut scope = dns::Scope {
        names,
        server,
        has_way_out: true,
        is_only_server: false,
        intercepts_aliases: false,
        lab: None,
    };
    let query = dns::Query { transport: dns::Transport::Udp, source_port: 40_000, message: data };
    let answer = dns::answer(&scope, query);
    if matches!(answer, Some(dns::Answer::Foreign { .. })) {
        forward(data);
    }
    scope.has_way_out = false;
    let Some(dns::Answer::Response(reply)) = dns::answer(&scope, query) else { return };
    assert!(reply.len() <= dns::EDNS_BYTES_MAX, "{} bytes", reply.len());
    assert_eq!(reply[..2], data[..2], "the id");
    assert!(reply[2] & 0x80 != 0, "a response");
    let question = data[12..].iter().zip(&reply[12..]).take_while(|(asked, told)| asked == told).count();
    assert!(question >= 5, "the question is repeated");
}

/// Simulates forwarding a query, and reuses the query's bytes as the records of the response. If the response is cached, the
/// cache must return it unchanged.
fn forward(query: &[u8]) {
    let Some((question, asker)) = dns::Question::parse(query) else { return };
    let (servers, now) = (Arc::new(vec![([192, 0, 2, 53], dns::PORT).into()].into()), Instant::now());
    let key = dns::QuestionKey { question, servers, transport: dns::Transport::Udp };
    let mut response = [query, query].concat();
    (response[2], response[7]) = (0x81, query[query.len() - 1]);
    assert!(key.question.is_answered_by(u16::from_be_bytes([query[0], query[1]]), &response));
    let mut cache = dns::Cache::default();
    cache.put(key.clone().into(), &response, now);
    assert!(cache.get(&key, now).is_none_or(|kept| kept == response));
    let told = asker.address(&key.question, response, dns::Transport::Udp);
    assert!(told.len() <= dns::EDNS_BYTES_MAX && told[..2] == query[..2]);
}
