//! Creates networks.

use ipnet::IpNet;
use vswitch_proto::api::{self, Created, Error, ErrorKind, NetworkCreate};
use vswitch_proto::command::{Command, CreateNetwork, Driver, NetworkKind, PoolRequest};
use vswitch_proto::id::NetworkId;

use super::{configuration, kind, lan, overlay, pool, subnets};
use crate::control::Control;
use crate::control::change::{Change, Turn, in_turn};
use crate::control::commit::{commit, record};
use crate::control::order::Subject;
use crate::host::drivers;
use crate::host::drivers::ipam::Allocator;
use crate::shared::{error, random_bytes, random_request_id, rejected};
use vswitch_proto::command::options::{
    CONFIG_ONLY_OPTION, EXTERNAL_DRIVER_OPTION, EXTERNAL_IPAM_OPTION, LAN_OPTION, NetworkOption,
};
use vswitch_state::egress::{check_prefix_options, normalize_options};
use vswitch_state::{Rejected, default_pools};
use vswitch_sys::task;

/// Maximum number of attempts to choose a subnet when the request specifies none.
const CHOICES: usize = 8;

pub async fn create(change: Change<'_>, request: NetworkCreate) -> Result<Created, Error> {
    let control = change.control;
    check_prefix_options(&request.options).map_err(|message| error(ErrorKind::Invalid, message))?;
    let mut request = configuration::resolve(request, &control.state())?;
    normalize_options(&mut request.options);
    lan::complete(control, &mut request).await?;
    let has_parent = request.options.contains_key(LAN_OPTION);
    let created = create_checked(change, request).await;
    if has_parent {
        control.host.lans.update().await;
    }
    created
}

async fn create_checked(change: Change<'_>, mut request: NetworkCreate) -> Result<Created, Error> {
    let control = change.control;
    let kind = kind(&request)?;
    let has_allocator = request.ipam_driver.is_some() && kind.has_addresses();

    let misplaced = request.ipam_options.iter().find(|(option, _)| NetworkOption::named(option).is_some());
    if !has_allocator && let Some((option, value)) = misplaced {
        let message = format!("{option} has no effect as an --ipam-opt: use -o {option}={value}");
        return Err(error(ErrorKind::Invalid, message));
    }

    if request.driver.as_deref() == Some("overlay") {
        if has_allocator {
            let message = "the cluster assigns the addresses of overlay networks: omit --ipam-driver, or use --ipam-driver \
                null for no addresses";
            return Err(error(ErrorKind::Invalid, message));
        }
        return overlay::create(control, request, change.id).await;
    }

    // A third-party driver may be slow, so it must not block other changes. The subnets are checked again after it has responded.
    let is_own = !has_allocator && request.driver.as_deref().is_none_or(|name| driver(name).is_some());
    in_turn(change, is_own.then_some(Subject::Subnets), move |turn| async move {
        match request.ipam_driver.take().filter(|_| has_allocator) {
            Some(allocator) => create_with_allocator(&turn, &allocator, request).await,
            None => create_local(&turn, request, kind, Vec::new()).await,
        }
    })
    .await
}

/// Creates a local network whose subnets and addresses are assigned by a third-party IPAM driver.
async fn create_with_allocator(
    turn: &Turn,
    name: &str,
    mut request: NetworkCreate,
) -> Result<Created, Error> {
    let is_second = |(at, pool): (usize, &api::Pool)| {
        request.pools[..at]
            .iter()
            .any(|before| before.subnet.addr().is_ipv6() == pool.subnet.addr().is_ipv6())
    };
    if request.pools.iter().enumerate().any(is_second)
        || request.pools.iter().any(|p| !p.aux_addresses.is_empty())
    {
        let message =
            "with --ipam-driver, a network can have only one subnet per address family and no --aux-address";
        return Err(error(ErrorKind::Invalid, message));
    }

    let begun = Allocator::begin(name, &mut request).await;
    let (allocator, pools) = begun.map_err(|failure| error(ErrorKind::Failed, failure.to_string()))?;
    let kept = serde_json::to_string(&allocator).expect("it is plain data");
    request.options.insert(EXTERNAL_IPAM_OPTION.into(), kept);

    let created = create_local(turn, request, NetworkKind::Addressed, pools).await;
    if created.is_err() {
        allocator.end().await;
    }
    created
}

/// Creates a local network, using the next free subnet if the request specifies none. `given` holds the subnets that a
/// third-party IPAM driver has chosen.
async fn create_local(
    turn: &Turn,
    request: NetworkCreate,
    kind: NetworkKind,
    given: Vec<PoolRequest>,
) -> Result<Created, Error> {
    let control = &turn.control;
    let name = request.driver.clone().unwrap_or_else(|| "bridge".into());
    let (driver, external) = match driver(&name) {
        Some(driver) => (driver, None),
        None if !kind.has_addresses() => {
            let message =
                format!("a network without addresses must use the driver bridge or overlay: omit -d {name}");
            return Err(error(ErrorKind::Invalid, message));
        }
        None => (Driver::Bridge, Some(find_driver(&name)?)),
    };

    let is_config = request.options.contains_key(CONFIG_ONLY_OPTION);
    if matches!(driver, Driver::None | Driver::Host) && !is_config {
        let name = request.driver.unwrap_or_default();
        let message = format!(
            "only one network with the driver {name} is allowed, and it already exists; use the driver bridge"
        );
        return Err(error(ErrorKind::Conflict, message));
    }

    if control.snapshot().shared.networks().any(|network| network.name == request.name) {
        return Err(rejected(&Rejected::NetworkNameTaken(request.name)));
    }

    let asked: Vec<PoolRequest> = request.pools.into_iter().map(pool).chain(given).collect();
    let mut command = CreateNetwork {
        id: NetworkId(random_bytes()),
        name: request.name,
        driver,
        pools: asked.clone(),
        internal: request.internal,
        ipv6: request.ipv6,
        options: request.options,
        labels: request.labels,
        occupied: Vec::new(),
        builtin: false,
        kind,
    };
    if external.is_some() {
        command.options.insert(EXTERNAL_DRIVER_OPTION.into(), name);
    }

    let mut id = turn.id;
    for _ in 0..CHOICES {
        command.pools.clone_from(&asked);
        let mut warnings = match driver {
            Driver::Bridge if kind.has_addresses() && !command.options.contains_key(LAN_OPTION) => {
                subnets::complete(&mut command, &control.snapshot(), &control.daemon.config).await?
            }
            _ => Vec::new(),
        };
        warnings.extend(ignored_option(&command));

        let undo = Command::RemoveNetwork { network: command.id };
        let made = commit(control, id, Command::CreateNetwork(command.clone()), Some(undo)).await;

        // Docker may have created a network on the chosen subnet in the meantime. If so, choose again.
        let chosen = &command.pools[asked.len()..];
        if let (Ok(_), Some(external)) = (&made, &external) {
            create_in_driver(control, external, command.id).await?;
        }
        if made.is_ok() || !has_taken_one_of(control, chosen) {
            return made.map(|_| Created { id: command.id.to_string(), warnings });
        }
        id = random_request_id();
    }

    Err(error(
        ErrorKind::Conflict,
        "every automatically chosen subnet was taken by another network in the meantime: specify one with --subnet",
    ))
}

/// Returns a warning if a network of a third-party driver has one of vswitch's own options, such as an egress rule.
fn ignored_option(command: &CreateNetwork) -> Option<String> {
    let driver = command.options.get(EXTERNAL_DRIVER_OPTION)?;
    let mut own =
        NetworkOption::listed().map(|option| option.name).filter(|name| name.starts_with("vswitch."));
    let option = own.find(|name| command.options.contains_key(*name))?;
    Some(format!(
        "vswitch does not apply the option {option}, because the driver {driver} carries this network's traffic"
    ))
}

fn find_driver(name: &str) -> Result<drivers::Driver, Error> {
    drivers::Driver::find(name).map_err(|failure| error(ErrorKind::Invalid, failure.to_string()))
}

/// Creates a new network in its third-party driver. If that fails, the network is removed from the state.
async fn create_in_driver(control: &Control, driver: &drivers::Driver, id: NetworkId) -> Result<(), Error> {
    let Some(network) = control.state().network(&id).cloned() else { return Ok(()) };
    let Err(failure) = driver.create_network(&network).await else { return Ok(()) };
    record(control, Command::RemoveNetwork { network: id }).await;
    // A driver that merely timed out may have created the network anyway.
    let driver = driver.clone();
    task::spawn(async move { driver.delete_network(&network).await });
    Err(error(ErrorKind::Failed, failure.to_string()))
}

fn has_taken_one_of(control: &Control, pools: &[PoolRequest]) -> bool {
    let state = control.state();
    let taken: Vec<IpNet> = state.networks().flat_map(|n| &n.pools).map(|pool| pool.subnet).collect();
    let wanted: Vec<IpNet> = pools.iter().map(|pool| pool.subnet).collect();
    default_pools::overlapping(&wanted, &taken).is_some()
}

/// Changes the default network's subnet and gateway to those of `--bip`, if they differ.
///
/// # Errors
/// Fails if a container in the network is running or has a fixed address outside the new subnet, or if another network overlaps
/// with that subnet.
pub async fn move_bridge(control: &Control) -> Result<(), Error> {
    let state = control.state();
    let Some(bridge) = subnets::bridge_to_move(&control.daemon.config, &state) else { return Ok(()) };
    put_builtin(control, bridge.id, bridge.name.as_str(), Driver::Bridge).await
}

/// Creates one of the three default networks that exist on every node.
pub async fn create_builtin(control: &Control, name: &str, driver: Driver) -> Result<(), Error> {
    put_builtin(control, NetworkId(random_bytes()), name, driver).await
}

async fn put_builtin(control: &Control, id: NetworkId, name: &str, driver: Driver) -> Result<(), Error> {
    let mut command = CreateNetwork {
        id,
        name: name.parse().expect("the names of the default networks are names"),
        driver,
        pools: Vec::new(),
        internal: false,
        ipv6: false,
        options: Default::default(),
        labels: Default::default(),
        occupied: Vec::new(),
        builtin: true,
        kind: NetworkKind::Addressed,
    };

    if driver == Driver::Bridge {
        let config = &control.daemon.config;
        command.pools.extend(subnets::bridge_pool(config));
        for warning in subnets::complete(&mut command, &control.snapshot(), config).await? {
            tracing::warn!(network = name, "{warning}");
        }
    }

    commit(control, random_request_id(), Command::CreateNetwork(command), None).await.map(|_| ())
}

/// Returns the built-in driver with this name, or `None` for a third-party driver.
fn driver(name: &str) -> Option<Driver> {
    match name {
        "bridge" => Some(Driver::Bridge),
        "null" | "none" => Some(Driver::None),
        "host" => Some(Driver::Host),
        _ => None,
    }
}
