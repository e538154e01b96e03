//! `inspect` and `network inspect`. Both print the objects to standard output, then an error for each name that was not found.

use serde::Serialize;
use serde::de::DeserializeOwned;
use vswitch_proto::api::{Container, Network, Object};
use vswitch_template::Value;

use super::outcome::Outcomes;
use crate::args::{InspectArgs, ObjectType};
use crate::client::{Call, Client};
use crate::failure::{Failure, print};
use crate::listing::{ItemFormat, pretty};

pub async fn inspect(client: &Client, args: InspectArgs) -> Result<u8, Failure> {
    match args.object_type.0 {
        Some(ObjectType::Container) => return containers(client, &args.format, &args.names).await,
        Some(ObjectType::Network) => return networks(client, &args.format, &args.names).await,
        None => {}
    }
    let mut results = Vec::new();
    for name in &args.names {
        results.push(object(client, name).await);
    }
    show(&args.format, results)
}

/// Looks up a name as a container first and then as a network, as Docker does.
async fn object(client: &Client, name: &str) -> Result<Value, Failure> {
    Ok(match client.fetch(Call::get(&["objects", name])).await? {
        Object::Container(container) => value(&container),
        Object::Network(network) => value(&network),
    })
}

pub async fn containers(client: &Client, format: &ItemFormat, names: &[String]) -> Result<u8, Failure> {
    all::<Container>(client, "containers", format, names).await
}

pub async fn networks(client: &Client, format: &ItemFormat, names: &[String]) -> Result<u8, Failure> {
    all::<Network>(client, "networks", format, names).await
}

async fn all<T: DeserializeOwned + Serialize>(
    client: &Client,
    path: &str,
    format: &ItemFormat,
    names: &[String],
) -> Result<u8, Failure> {
    let mut results = Vec::new();
    for name in names {
        results.push(client.fetch::<T>(Call::get(&[path, name])).await.map(|object| value(&object)));
    }
    show(format, results)
}

fn value<T: Serialize>(object: &T) -> Value {
    Value::of(object).expect("responses of the API are JSON")
}

fn show(format: &ItemFormat, results: Vec<Result<Value, Failure>>) -> Result<u8, Failure> {
    let mut found = Vec::new();
    let mut failures = Vec::new();
    for result in results {
        match result {
            Ok(item) => found.push(item),
            Err(failure) => failures.push(failure),
        }
    }

    print(match format {
        ItemFormat::Json => pretty(&found.into_iter().collect()),
        ItemFormat::Template(template) => crate::listing::lines(template, &found)?,
    })?;

    let mut outcomes = Outcomes::default();
    failures.into_iter().try_for_each(|failure| outcomes.note(Err(failure)))?;
    Ok(outcomes.code())
}
