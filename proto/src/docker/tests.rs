//! Tests with requests captured from a real Docker Engine.

use super::*;
use alloc::string::ToString;

const NETWORK: &str = "8b05faa32aeb43215f67678084a9c51afbdffe64cd91e3f5bb8267475f8bf1a7";
const ENDPOINT: &str = "c7f22f8da07fb8ecc687d08377cfcdb80b4dd8624c2a8208b1a4268985e38683";

fn ids(text: &str) -> String {
    text.replace('N', NETWORK).replace('E', ENDPOINT)
}

#[test]
fn a_network_of_the_guide_is_read() {
    let body = r#"{"NetworkID":"$N","Options":{"com.docker.network.enable_ipv6":false,
        "com.docker.network.generic":{"com.docker.network.driver.mtu":"1400"}},
        "IPv4Data":[{"AddressSpace":"LocalDefault","Gateway":"172.18.0.1/16","Pool":"172.18.0.0/16",
        "AuxAddresses":{"host":"172.18.0.5/16"}}],"IPv6Data":[]}"#;
    let request: CreateNetwork = serde_json::from_str(&body.replace("$N", NETWORK)).unwrap();
    assert_eq!(request.network.to_string(), NETWORK);
    assert_eq!(request.options.generic["com.docker.network.driver.mtu"], "1400");
    assert!(!request.options.internal && request.ipv6.is_empty());
    let data = &request.ipv4[0];
    assert_eq!((data.pool, data.gateway), ("172.18.0.0/16".parse().ok(), "172.18.0.1/16".parse().ok()));
    assert_eq!(data.aux_addresses["host"].addr().to_string(), "172.18.0.5");
}

#[test]
fn absent_values_are_missing_null_or_empty() {
    for body in [
        r#"{"NetworkID":"N","EndpointID":"E"}"#,
        r#"{"NetworkID":"N","EndpointID":"E","Interface":null,"Options":null}"#,
        r#"{"NetworkID":"N","EndpointID":"E","Interface":{"Address":"","AddressIPv6":"","MacAddress":""},
            "Options":{"com.docker.network.portmap":[{"Proto":6}]}}"#,
    ] {
        let request: CreateEndpoint = serde_json::from_str(&named(body)).unwrap();
        assert_eq!(request.interface, Interface::default());
    }
    let request: RequestPool = serde_json::from_str(
        r#"{"AddressSpace":"vswitch","Pool":"","SubPool":"","Options":null,"V6":false}"#,
    )
    .unwrap();
    assert_eq!((request.pool, request.sub_pool), (None, None));
    assert_eq!((request.address_space.as_str(), request.options.len()), (ADDRESS_SPACE, 0));
}

fn named(body: &str) -> String {
    body.replace("\"N\"", &ids("\"N\"")).replace("\"E\"", &ids("\"E\""))
}

#[test]
fn invalid_requests_are_refused() {
    for body in [
        r#"{}"#,
        r#"{"NetworkID":"abc","EndpointID":"E"}"#,
        r#"{"NetworkID":"N","EndpointID":"E","Interface":{"Address":"10.0.0.2"}}"#,
        r#"{"NetworkID":"N","EndpointID":"E","Interface":{"MacAddress":"02:42"}}"#,
        r#"{"NetworkID":"N","EndpointID":"E","Interface":"eth0"}"#,
    ] {
        assert!(serde_json::from_str::<CreateEndpoint>(&named(body)).is_err(), "{body}");
    }
}

#[test]
fn addresses_are_asked_for_with_their_purpose() {
    let request: RequestAddress = serde_json::from_str(
        r#"{"PoolID":"p","Address":"","Options":{"RequestAddressType":"com.docker.network.gateway"}}"#,
    )
    .unwrap();
    assert!(request.options.is_gateway() && request.address.is_none());
    let request: RequestAddress = serde_json::from_str(
        r#"{"PoolID":"p","Address":"10.0.0.9","Options":{"com.docker.network.endpoint.macaddress":"02:42:0a:00:00:09"}}"#,
    )
    .unwrap();
    assert_eq!(request.address, "10.0.0.9".parse().ok());
    assert_eq!(request.options.mac, "02:42:0a:00:00:09".parse().ok());
}

#[test]
fn ports_are_read_in_every_form() {
    // `-p 8080:80 -p 90 -p 8100-8110:83 -p 127.0.0.1:8081:81 -p [::1]:8082:82 -p 53:53/udp -p 7:7/sctp`
    let body = r#"{"NetworkID":"N","EndpointID":"E","Options":{"com.docker.network.endpoint.exposedports":[
        {"Proto":6,"Port":80},{"Proto":17,"Port":53}],"com.docker.network.portmap":[
        {"Proto":6,"IP":"","Port":80,"HostIP":"","HostPort":8080,"HostPortEnd":8080},
        {"Proto":6,"IP":"","Port":90,"HostIP":"","HostPort":0,"HostPortEnd":0},
        {"Proto":6,"IP":"","Port":83,"HostIP":"","HostPort":8100,"HostPortEnd":8110},
        {"Proto":6,"IP":"","Port":81,"HostIP":"127.0.0.1","HostPort":8081,"HostPortEnd":8081},
        {"Proto":6,"IP":"","Port":82,"HostIP":"::1","HostPort":8082,"HostPortEnd":8082},
        {"Proto":17,"IP":"","Port":53,"HostIP":"","HostPort":53,"HostPortEnd":53},
        {"Proto":132,"IP":"","Port":7,"HostIP":"","HostPort":7,"HostPortEnd":7}]}}"#;
    let request: ProgramConnectivity = serde_json::from_str(&named(body)).unwrap();
    let ports = request.options.ports.iter();
    let ports: Vec<_> = ports
        .map(|p| (p.proto, p.port, p.host_ip.map(|ip| ip.to_string()), p.host_port, p.host_port_end))
        .collect();
    let ip = |text: &str| Some(text.to_string());
    assert_eq!(
        ports,
        [
            (6, 80, None, 8080, 8080),
            (6, 90, None, 0, 0),
            (6, 83, None, 8100, 8110),
            (6, 81, ip("127.0.0.1"), 8081, 8081),
            (6, 82, ip("::1"), 8082, 8082),
            (17, 53, None, 53, 53),
            (132, 7, None, 7, 7),
        ]
    );
    for body in [
        r#"{"NetworkID":"N","EndpointID":"E","Options":null}"#,
        r#"{"NetworkID":"N","EndpointID":"E","Options":{"com.docker.network.portmap":null}}"#,
    ] {
        let request: ProgramConnectivity = serde_json::from_str(&named(body)).unwrap();
        assert_eq!(request.options, Connectivity::default());
    }
    let body =
        r#"{"NetworkID":"N","EndpointID":"E","Options":{"com.docker.network.portmap":[{"Proto":"tcp"}]}}"#;
    assert!(serde_json::from_str::<ProgramConnectivity>(&named(body)).is_err());
}

#[test]
fn an_answer_holds_what_was_missing() {
    let answer = EndpointCreated {
        interface: Interface { mac: "02:42:ac:12:00:02".parse().ok(), ..Interface::default() },
    };
    assert_eq!(
        serde_json::to_string(&answer).unwrap(),
        r#"{"Interface":{"MacAddress":"02:42:ac:12:00:02"}}"#
    );
    let joined = Joined {
        interface_name: InterfaceName { src_name: "vs0".to_string(), dst_prefix: "eth", dst_name: None },
        gateway: "172.18.0.1".parse().ok(),
        gateway_ipv6: None,
        static_routes: Vec::new(),
        disable_gateway_service: false,
    };
    assert_eq!(
        serde_json::to_string(&joined).unwrap(),
        r#"{"InterfaceName":{"SrcName":"vs0","DstPrefix":"eth"},"Gateway":"172.18.0.1","DisableGatewayService":false}"#
    );
    let route = StaticRoute {
        destination: "10.9.0.0/16".parse().unwrap(),
        route_type: NEXT_HOP,
        next_hop: "10.1.0.7".parse().unwrap(),
    };
    assert_eq!(
        serde_json::to_string(&route).unwrap(),
        r#"{"Destination":"10.9.0.0/16","RouteType":0,"NextHop":"10.1.0.7"}"#
    );
}

#[test]
fn options_of_an_endpoint_are_those_that_are_texts() {
    let request = |options: &str| {
        let text = [r#"{"NetworkID":"N","EndpointID":"E","Options":"#, options, "}"].concat();
        serde_json::from_str::<CreateEndpoint>(&named(&text)).unwrap().options
    };
    let options = request(r#"{"com.docker.network.portmap":[{"Port":80}],"n":1,"vswitch.rate":"5mbit"}"#);
    assert_eq!(options.into_iter().collect::<Vec<_>>(), [("vswitch.rate".to_string(), "5mbit".to_string())]);
    assert!(request("null").is_empty());
}
