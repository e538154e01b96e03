//! Decodes responses, including those of a later daemon, which may have new keys and new values.
//!
//! The API's types also appear in requests, stored files and messages between nodes, where anything unknown is an error. The types
//! therefore stay strict, and only this module is tolerant. It skips unknown keys, and replaces unknown values by [`FALLBACKS`].
//! Neither works below a field with `#[serde(flatten)]`, which serde decodes from its own buffer.

use serde::de::value::{MapAccessDeserializer, MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, Deserializer, IntoDeserializer, Visitor};
use serde::forward_to_deserialize_any;
use serde_json::Value;

use crate::error::Error;

/// The enums to which a later daemon may add values, each with the value that replaces an unknown one. All others are closed.
const FALLBACKS: &[(&str, &str)] =
    &[("ErrorKind", "failed"), ("NodeState", "unknown"), ("ProblemArea", "devices"), ("Severity", "error")];

/// Decodes the body of a response, or the data of an event.
pub(crate) fn decode<T: DeserializeOwned>(json: &[u8]) -> Result<T, Error> {
    // The first attempt needs no tree of the whole response in memory.
    serde_json::from_slice(json)
        .or_else(|_| T::deserialize(Tolerant(serde_json::from_slice(json)?)))
        .map_err(|_| Error::Foreign("a response that does not match the API".into()))
}

/// A JSON value that hides the keys and enum values which the decoded type does not know.
struct Tolerant(Value);

impl<'de> Deserializer<'de> for Tolerant {
    type Error = serde_json::Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> serde_json::Result<V::Value> {
        match self.0 {
            Value::Array(items) => {
                SeqDeserializer::new(items.into_iter().map(Tolerant)).deserialize_any(visitor)
            }
            Value::Object(object) => entries(object).deserialize_any(visitor),
            scalar => scalar.deserialize_any(visitor),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> serde_json::Result<V::Value> {
        if self.0.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &str,
        visitor: V,
    ) -> serde_json::Result<V::Value> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        mut self,
        _: &str,
        fields: &[&str],
        visitor: V,
    ) -> serde_json::Result<V::Value> {
        if let Value::Object(object) = &mut self.0 {
            object.retain(|key, _| fields.contains(&key.as_str()));
        }
        self.deserialize_any(visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> serde_json::Result<V::Value> {
        let fallback = FALLBACKS.iter().find(|(open, _)| *open == name);
        match (self.0, fallback) {
            (Value::String(value), Some((_, fallback))) if !variants.contains(&value.as_str()) => {
                visitor.visit_enum(fallback.into_deserializer())
            }
            (Value::Object(object), _) => entries(object).deserialize_enum(name, variants, visitor),
            (value, _) => value.deserialize_enum(name, variants, visitor),
        }
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit unit_struct seq tuple
        tuple_struct map identifier ignored_any
    }
}

impl IntoDeserializer<'_, serde_json::Error> for Tolerant {
    type Deserializer = Tolerant;

    fn into_deserializer(self) -> Tolerant {
        self
    }
}

fn entries<'de>(object: serde_json::Map<String, Value>) -> impl Deserializer<'de, Error = serde_json::Error> {
    let entries = object.into_iter().map(|(key, value)| (key, Tolerant(value)));
    MapAccessDeserializer::new(MapDeserializer::new(entries))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::Deserialize;
    use serde_json::json;
    use vswitch_proto::api::{self, NodeState, Problem, ProblemArea, Route, Severity};
    use vswitch_proto::command::Role;

    use super::*;

    fn decoded<T: DeserializeOwned>(value: &Value) -> Option<T> {
        decode(value.to_string().as_bytes()).ok()
    }

    #[test]
    fn unknown_values_are_replaced_and_known_ones_stay() {
        let problems = json!([
            { "area": "later", "severity": "warning", "message": "a" },
            { "area": "lan", "severity": "later", "message": "b" },
        ]);
        let found: Vec<Problem> = decoded(&problems).unwrap();
        assert_eq!((found[0].area, found[0].severity), (ProblemArea::Devices, Severity::Warning));
        assert_eq!((found[1].area, found[1].severity), (ProblemArea::Lan, Severity::Error));
        assert_eq!(decoded(&json!("later")), Some(NodeState::Unknown));

        let error = json!({ "kind": "later", "message": "no", "exit_code": 127 });
        let failed = api::Error { kind: api::ErrorKind::Failed, message: "no".into(), exit_code: Some(127) };
        assert_eq!(decoded(&error), Some(failed));

        assert!(serde_json::from_value::<Vec<Problem>>(problems).is_err(), "the types stay strict");
    }

    #[test]
    fn unknown_keys_are_skipped_at_any_depth() {
        #[derive(Debug, PartialEq, Deserialize)]
        struct Wrapper(Option<Route>);

        #[derive(Debug, PartialEq, Deserialize)]
        enum Outer {
            Routes(BTreeMap<String, Vec<Wrapper>>),
        }

        let mut route = json!({ "destination": "10.9.0.0/16", "gateway": "10.1.0.7", "metric": 5 });
        let known = serde_json::from_value(route.clone()).unwrap();
        route["later"] = json!({ "x": [1] });

        let expected = Outer::Routes([("a".into(), vec![Wrapper(known), Wrapper(None)])].into());
        assert_eq!(decoded(&json!({ "Routes": { "a": [route, null] } })), Some(expected));
    }

    #[test]
    fn other_differences_are_still_errors() {
        assert_eq!(decoded::<Role>(&json!("later")), None, "the enum is closed");
        assert_eq!(decoded::<Severity>(&json!(1)), None);
        assert_eq!(decoded::<Problem>(&json!({ "severity": "error", "message": "a" })), None);
        assert_eq!(decoded::<Route>(&json!({ "destination": "later", "gateway": "10.1.0.7" })), None);
    }
}
