//! Serves `/metrics` on the API socket and, for scrapers that support only TCP, on a TCP port.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use axum::Router;
use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use axum::routing;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, mpsc};
use vswitch_sys::task;

use super::{failure, http};
use crate::control::Control;
use crate::read::metrics;
use crate::shared::Daemon;
use crate::shared::waits::{Pauses, Wanted};

/// Maximum number of concurrent connections. Each scraper uses one.
const CONNECTIONS_MAX: usize = 16;

/// Maximum lifetime of a connection, after which the scraper reconnects.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(120);

/// Delay after a failed `accept`, for example when the process is out of file descriptors.
const PAUSE: Duration = Duration::from_millis(100);

pub async fn get(State(control): State<Control>) -> impl IntoResponse {
    ([(CONTENT_TYPE, metrics::CONTENT_TYPE)], metrics::metrics(&control).await)
}

/// Listens on the configured metrics address, if there is one, and returns a channel that yields the listener. If the host does
/// not have the address yet, such as a VPN address after boot, binding is retried.
///
/// # Errors
/// Fails if the address cannot be bound for another reason, for example because the port is in use.
pub async fn listen(daemon: &Arc<Daemon>) -> anyhow::Result<Option<mpsc::Receiver<TcpListener>>> {
    let Some(address) = daemon.config.metrics_listen else { return Ok(None) };

    let (listeners, next) = mpsc::channel(1);
    match TcpListener::bind(address).await {
        Err(error) if error.kind() == ErrorKind::AddrNotAvailable => {
            let again = move |listeners: mpsc::Sender<TcpListener>| async move {
                let listener = TcpListener::bind(address).await.map_err(|error| reason(address, &error))?;
                // This fails only if the daemon is stopping.
                _ = listeners.send(listener).await;
                Ok(())
            };
            daemon.wait_for(Wanted::Metrics, &reason(address, &error), Pauses::USUAL, listeners, again);
        }
        listener => {
            let remedy = || format!("metrics cannot be served at {address}; choose another --metrics-listen");
            // The channel is still empty, so this does not block.
            _ = listeners.send(listener.with_context(remedy)?).await;
        }
    }

    Ok(Some(next))
}

fn reason(address: SocketAddr, error: &std::io::Error) -> String {
    match error.kind() {
        ErrorKind::AddrNotAvailable => {
            format!(
                "cannot serve metrics at {address} (--metrics-listen): this host does not have that address yet"
            )
        }
        _ => format!("metrics cannot be served at {address} (--metrics-listen): {error}"),
    }
}

/// Waits for the listener, and then serves only `GET /metrics` until the task is dropped.
pub async fn serve(mut listeners: mpsc::Receiver<TcpListener>, control: Control) {
    let Some(listener) = listeners.recv().await else { return };

    let router = Router::new().route("/metrics", routing::get(get)).with_state(control);
    let router = TowerToHyperService::new(router.fallback(failure::unknown_path));

    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let permit = Arc::clone(&permits).acquire_owned().await;
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(PAUSE).await;
            continue;
        };

        let connection = http().serve_connection(TokioIo::new(stream), router.clone());
        task::spawn(async move {
            let _permit = permit;
            // Ignore connection errors, which affect only this scraper.
            let _ = tokio::time::timeout(CONNECTION_TIMEOUT, connection).await;
        });
    }
}
