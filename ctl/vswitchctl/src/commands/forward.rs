//! `vswitchctl forward`: listens on local ports and forwards each connection into a container.

use std::future::pending;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use vswitch_proto::api::Container;

use crate::args::{ForwardArgs, Forwarded, Local, flatten};
use crate::client::{Call, Client};
use crate::failure::{CONFLICT, FAILED, Failure, complain, print};

/// Offset added to the container's port number if no local port was specified and the user may not bind that number. For example,
/// 80 becomes 8080 and 443 becomes 8443.
const BESIDE: u16 = 8000;

/// Delay before retrying a failed `accept`, for example when the process has run out of file descriptors.
const PAUSE: Duration = Duration::from_millis(100);

pub async fn execute(client: &Client, args: ForwardArgs) -> Result<u8, Failure> {
    let ForwardArgs { addresses, container, ports } = args;
    let found: Container = client.fetch(Call::get(&["containers", &container])).await?;
    if !found.state.running {
        let message =
            format_args!("container {container} is not running; start it with: vswitchctl start {container}");
        return Err(Failure::new(CONFLICT, message));
    }
    if found.network_settings.networks.values().any(|endpoint| endpoint.socket.is_some()) {
        return Err(Failure::usage(format_args!(
            "{container} is a virtual machine: publish its port with vswitchctl port add"
        )));
    }

    let mut listeners = Vec::new();
    for forwarded in ports {
        for local in flatten(&addresses) {
            listeners.extend(listen(local, forwarded).await?.into_iter().map(|one| (one, forwarded.port)));
        }
    }
    if listeners.is_empty() {
        return Err(Failure::usage("--address is empty; omit it, or specify an address of this host"));
    }

    for (listener, port) in listeners {
        let place = listener.local_addr().map_err(|error| Failure::new(FAILED, error))?;
        print(format!("Forwarding from {place} -> {port}\n"))?;
        tokio::spawn(serve(client.clone(), listener, container.clone(), port));
    }
    pending().await
}

/// Opens the TCP listeners for one `--address` value. For `localhost`, it listens on both 127.0.0.1 and ::1, but also succeeds if
/// the host has only one of these addresses.
async fn listen(local: Local, forwarded: Forwarded) -> Result<Vec<TcpListener>, Failure> {
    let mut listeners: Vec<TcpListener> = Vec::new();
    let mut failed = None;
    for ip in local.ips() {
        // Use the same port on every address.
        let chosen = listeners.first().and_then(|first| first.local_addr().ok()).map(|place| place.port());
        let bound = match chosen {
            Some(port) => {
                TcpListener::bind((ip, port)).await.map_err(|error| (SocketAddr::new(ip, port), error))
            }
            None => bind(ip, forwarded).await,
        };

        match bound {
            Ok(listener) => listeners.push(listener),
            // Fail if any address is in use: clients that connect to localhost could reach the other service.
            Err((place, error)) if error.kind() == ErrorKind::AddrInUse => {
                return Err(refused(place, forwarded.port, &error));
            }
            Err(error) => {
                failed.get_or_insert(error);
            }
        }
    }

    match failed {
        Some((place, error)) if listeners.is_empty() => Err(refused(place, forwarded.port, &error)),
        _ => Ok(listeners),
    }
}

async fn bind(ip: IpAddr, forwarded: Forwarded) -> Result<TcpListener, (SocketAddr, io::Error)> {
    let bind = async |port| {
        let place = SocketAddr::new(ip, port);
        TcpListener::bind(place).await.map_err(|error| (place, error))
    };
    match (forwarded.local, bind(forwarded.local.unwrap_or(forwarded.port)).await) {
        (None, Err((_, error))) if error.kind() == ErrorKind::PermissionDenied => {
            bind(forwarded.port.saturating_add(BESIDE)).await
        }
        (_, bound) => bound,
    }
}

fn refused(place: SocketAddr, port: u16, error: &io::Error) -> Failure {
    let remedy = match error.kind() {
        ErrorKind::AddrNotAvailable => "use --address to specify an address of this host".into(),
        _ => format!("choose another local port, such as 18080:{port}, or use :{port} for any free port"),
    };
    Failure::new(CONFLICT, format_args!("cannot listen on {place}: {error}; {remedy}"))
}

async fn serve(client: Client, listener: TcpListener, container: String, port: u16) {
    loop {
        match listener.accept().await {
            Ok((connection, _)) => {
                let client = client.clone();
                let container = container.clone();
                tokio::spawn(async move {
                    if let Err(failure) = pass(&client, connection, &container, port).await {
                        complain(failure);
                    }
                });
            }
            Err(error) => {
                complain(format_args!("cannot accept a connection: {error}"));
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
}

async fn pass(client: &Client, mut connection: TcpStream, container: &str, port: u16) -> Result<(), Failure> {
    let mut inside = client.forward(container, port).await?;
    // An error means that one side closed the connection, which the other side will notice.
    _ = copy_bidirectional(&mut connection, &mut inside).await;
    Ok(())
}
