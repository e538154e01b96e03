//! A rented server, a client next to it, and a home machine behind a router and an internet link.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;

use rustix::net::sockopt;

use crate::cluster::address;
use crate::internet::{Conditions, InternetLink};
use crate::lan::netns;
use crate::nat::Router;
use crate::netns::inside;
use crate::wait::{DEADLINE, eventually, wait_until};
use crate::{Cluster, Endpoint, Host, Lab};

/// Indexes of the machines on the bridge, which determine their addresses.
pub const SERVER: usize = 0;
pub const CLIENT: usize = 5;
const ROUTER: usize = 10;

/// The server's port that leads to port 80 at home.
pub const PORT: u16 = 8080;

/// Everything but the server and the home machine. Upstream on the link is the direction from the home.
pub struct Internet {
    pub link: InternetLink,
    client: Host,
    _router: Router,
    /// The bridge. Its machines are the server and the home machine, if they run vswitchd.
    pub cluster: Cluster,
}

impl Internet {
    /// Creates the network, and returns it with the server and the home machine.
    pub fn new(conditions: Conditions) -> (Internet, Host, Host) {
        let cluster = Cluster::without_daemons();
        let (server, client) = (cluster.plug(SERVER), cluster.plug(CLIENT));
        let router = Router::new(&cluster, ROUTER, 1, "");
        // Like a DSL router, it clamps the MSS to the MTU of its line.
        router.host.sh(&format!(
            "nft insert rule ip home through tcp flags syn tcp option maxseg size set {}",
            conditions.mtu - 40
        ));
        let (link, home) = (cluster.add_internet_link(ROUTER, conditions), router.add_host(10));
        (Internet { link, client, _router: router, cluster }, server, home)
    }

    /// Joins the home machine to the server's cluster, and publishes port 80 of a container at home. Returns a socket that listens
    /// there. The server's kernel lacks the features `missing` (see [`Lab::on_kernel_without`]).
    pub fn publish(&mut self, server: Host, home: Host, missing: &str) -> TcpListener {
        let cluster = &mut self.cluster;
        cluster.labs.push(Lab::on_kernel_without(missing, server, &["--node-name=server"]));
        cluster.labs.push(Lab::with(home, &["--node-name=home"]));
        cluster.labs[0].ok(&["cluster", "init"]);
        cluster.labs[0].ok_again(&["network", "create", "-d", "overlay", "-o", "encrypted", "blue"]);
        let (token, server, home) = (cluster.token(), address(SERVER).to_string(), &cluster.labs[1]);
        home.ctl_with_quorum(&["cluster", "join", "--token", &token, &server]).succeeded("join");
        wait_until(
            "the home has the network",
            || home.ctl(&["network", "inspect", "blue"]).code,
            |code| *code == 0,
        );
        home.run_idle("web", &["--net=blue", "-p", &format!("published={PORT},target=80,mode=cluster")]);
        listen(&Endpoint::new(home, "web", "blue").netns())
    }

    /// Connects the client to the server's port, with CUBIC. It retries until the port is open.
    pub fn dial(&self) -> TcpStream {
        let port = SocketAddr::from((address(SERVER), PORT));
        let client =
            eventually("the port is open", || Ok(inside(&netns(&self.client), || TcpStream::connect(port))?));
        sockopt::set_tcp_congestion(&client, "cubic").expect("the kernel has CUBIC");
        with_deadline(client)
    }

    /// Opens a connection through the server's port, and returns the client's end and the end at home.
    pub fn connect(&self, listener: &TcpListener) -> (TcpStream, TcpStream) {
        let client = self.dial();
        loop {
            let (accepted, from) = listener.accept().expect("the client arrives");
            if Some(from) == client.local_addr().ok() {
                return (client, with_deadline(accepted));
            }
        }
    }
}

/// Listens on port 80 in a network namespace. Accepted connections use CUBIC.
pub fn listen(netns: &Path) -> TcpListener {
    let listener = inside(netns, || TcpListener::bind("0.0.0.0:80")).expect("the port is free");
    sockopt::set_tcp_congestion(&listener, "cubic").expect("the kernel has CUBIC");
    sockopt::set_socket_timeout(&listener, sockopt::Timeout::Recv, Some(DEADLINE)).expect("it is a socket");
    listener
}

fn with_deadline(stream: TcpStream) -> TcpStream {
    stream
        .set_read_timeout(Some(DEADLINE))
        .and(stream.set_write_timeout(Some(DEADLINE)))
        .expect("it is a socket");
    stream
}
