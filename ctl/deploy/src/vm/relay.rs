//! Carries one SSH connection to a guest, without a route from the host or a published port.
//!
//! The relay is a temporary container in the guest's network. vswitchd forwards two connections into it. The first one is the control
//! connection: the relay sends a byte on it when the guest's SSH server has answered, and exits when it is closed. The second one comes
//! from `ssh`, which stays on the host with the user's keys.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsFd;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt, copy, copy_bidirectional, split};
use tokio::net::unix::pipe;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};
use vswitch_cli::client::{Call, Client};
use vswitch_cli::failure::{FAILED, Failure};
use vswitch_proto::api::{ContainerSummary, Created, Run, RunNetwork};

/// The port on which a relay listens, on its loopback interface.
pub const PORT: u16 = 2222;

/// Label that holds the ID of the virtual machine that a relay connects to.
const LABEL: &str = "vm.relay";

/// Time after which a relay without a control connection exits.
const CONTROL_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum time for one attempt to connect to the guest.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Interval between attempts to connect to the guest.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Starts a relay to the virtual machine with the ID `vm`, and returns the relay's ID.
pub async fn start(client: &Client, vm: &str, network: &str, address: IpAddr) -> Result<String, Failure> {
    let mut request = Run {
        labels: [(LABEL.into(), vm.into())].into(),
        networks: vec![RunNetwork { network: network.into(), ..RunNetwork::default() }],
        auto_remove: true,
        start: true,
        ..Run::default()
    };
    request.settings.stop_timeout_s = Some(0);
    super::run_own_program(&mut request, ["relay".into(), address.to_string()])?;
    let created: Created = client.fetch(Call::post(&["containers"]).body(&request)).await?;
    Ok(created.id)
}

/// Removes a relay. Errors are ignored, because a relay also removes itself.
pub async fn remove(client: &Client, relay: &str) {
    let _ = client.perform(Call::delete(&["containers", relay]).query("force", "true")).await;
}

/// Removes the relays to the virtual machine with the ID `vm`, which would keep its network in use.
pub async fn remove_all(client: &Client, vm: &str) -> Result<(), Failure> {
    let all: Vec<ContainerSummary> = client.fetch(Call::get(&["containers"]).query("all", "true")).await?;
    for relay in all.iter().filter(|container| container.labels.get(LABEL).is_some_and(|id| id == vm)) {
        remove(client, &relay.id).await;
    }
    Ok(())
}

/// Runs as the relay to the guest at `address`.
pub async fn relay(address: IpAddr) -> Result<u8, Failure> {
    let serve = async {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, PORT)).await?;
        let (mut closed, mut ready) = timeout(CONTROL_TIMEOUT, listener.accept()).await??.0.into_split();

        let pass = async {
            let mut guest = connect(address).await;
            ready.write_u8(1).await?;
            let (mut ssh, _) = listener.accept().await?;
            guest.set_nodelay(true).and(ssh.set_nodelay(true))?;
            copy_bidirectional(&mut ssh, &mut guest).await?;
            // Exiting now could discard data that `ssh` has not read yet.
            std::future::pending().await
        };

        tokio::select! {
            failed = pass => failed,
            _ = closed.read_u8() => io::Result::Ok(0),
        }
    };

    serve.await.map_err(|error| Failure::new(FAILED, error))
}

/// Connects to the guest's SSH server as soon as it answers. The connection is kept for `ssh`, because a server penalizes clients that
/// disconnect without logging in.
async fn connect(address: IpAddr) -> TcpStream {
    loop {
        if let Ok(Ok(guest)) = timeout(CONNECT_TIMEOUT, TcpStream::connect((address, 22))).await
            && matches!(guest.peek(&mut [0]).await, Ok(1))
        {
            return guest;
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Connects the pipes of a `ProxyCommand` to a relay.
pub async fn proxy(client: &Client, relay: &str) -> Result<u8, Failure> {
    let pipes = || -> io::Result<_> {
        let input = pipe::Receiver::from_owned_fd(io::stdin().as_fd().try_clone_to_owned()?)?;
        Ok((input, pipe::Sender::from_owned_fd(io::stdout().as_fd().try_clone_to_owned()?)?))
    };
    let (mut input, mut output) =
        pipes().map_err(|_| Failure::usage("vm proxy is only for use as the ProxyCommand of ssh"))?;
    let (mut from_guest, mut to_guest) = split(client.forward(relay, PORT).await?);
    // `ssh` reports a connection that ends too early.
    tokio::select! {
        _ = copy(&mut input, &mut to_guest) => Ok(0),
        _ = copy(&mut from_guest, &mut output) => Ok(0),
    }
}
