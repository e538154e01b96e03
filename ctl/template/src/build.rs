//! Conversion of anything that serde can serialize into a [`Value`].

use std::sync::Arc;

use serde::ser::{Error as _, Impossible, SerializeMap, SerializeSeq, SerializeStruct};
use serde::{Serialize, Serializer};

use crate::value::Value;

type Error = serde_json::Error;
type Unsupported = Impossible<Value, Error>;

/// Name under which serde serializes a [`Lookup`](crate::Lookup).
const LOOKUP: &str = "Lookup";

/// Fields of type map that are omitted from the JSON when empty.
const MAPS: &[&str] = &["AuxiliaryAddresses"];

impl Value {
    /// Converts any serializable value to a template value.
    ///
    /// # Errors
    /// When the data has a non-string map key, a non-finite number, raw bytes, or an enum variant with data.
    pub fn of<T: Serialize + ?Sized>(value: &T) -> Result<Value, serde_json::Error> {
        value.serialize(Builder)
    }
}

fn unsupported() -> Error {
    Error::custom("templates do not support this type")
}

struct Builder;

pub struct List(Vec<Value>);

#[derive(Default)]
pub struct MapBuilder {
    done: Vec<(Arc<str>, Value)>,
    key: Arc<str>,
}

macro_rules! numbers {
    ($($method:ident: $type:ty,)*) => {
        $(fn $method(self, number: $type) -> Result<Value, Error> {
            Ok(Value::Number(number.into()))
        })*
    };
}

impl Serializer for Builder {
    type Ok = Value;
    type Error = Error;
    type SerializeSeq = List;
    type SerializeTuple = Unsupported;
    type SerializeTupleStruct = Unsupported;
    type SerializeTupleVariant = Unsupported;
    type SerializeMap = MapBuilder;
    type SerializeStruct = MapBuilder;
    type SerializeStructVariant = Unsupported;

    numbers! {
        serialize_i8: i8, serialize_i16: i16, serialize_i32: i32, serialize_i64: i64,
        serialize_u8: u8, serialize_u16: u16, serialize_u32: u32, serialize_u64: u64,
    }

    fn serialize_f32(self, number: f32) -> Result<Value, Error> {
        self.serialize_f64(number.into())
    }

    fn serialize_f64(self, number: f64) -> Result<Value, Error> {
        serde_json::Number::from_f64(number).map(Value::Number).ok_or_else(unsupported)
    }

    fn serialize_bool(self, b: bool) -> Result<Value, Error> {
        Ok(Value::Bool(b))
    }

    fn serialize_char(self, c: char) -> Result<Value, Error> {
        Ok(Value::from(String::from(c)))
    }

    fn serialize_str(self, s: &str) -> Result<Value, Error> {
        Ok(Value::from(s))
    }

    fn serialize_bytes(self, _: &[u8]) -> Result<Value, Error> {
        Err(unsupported())
    }

    fn serialize_none(self) -> Result<Value, Error> {
        Ok(Value::Null)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<Value, Error> {
        value.serialize(self)
    }

    fn serialize_unit(self) -> Result<Value, Error> {
        Ok(Value::Null)
    }

    fn serialize_unit_struct(self, _: &'static str) -> Result<Value, Error> {
        Ok(Value::Null)
    }

    fn serialize_unit_variant(self, _: &'static str, _: u32, variant: &'static str) -> Result<Value, Error> {
        self.serialize_str(variant)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        value: &T,
    ) -> Result<Value, Error> {
        match value.serialize(self)? {
            Value::Map(entries) if name == LOOKUP => {
                let named = entries.iter().map(|(key, value)| (key.to_string().into(), value.clone()));
                Ok(Value::Lookup(named.collect()))
            }
            value => Ok(value),
        }
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        _: &'static str,
        _: &T,
    ) -> Result<Value, Error> {
        Err(unsupported())
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<List, Error> {
        Ok(List(Vec::new()))
    }

    fn serialize_tuple(self, _: usize) -> Result<Unsupported, Error> {
        Err(unsupported())
    }

    fn serialize_tuple_struct(self, _: &'static str, _: usize) -> Result<Unsupported, Error> {
        Err(unsupported())
    }

    fn serialize_tuple_variant(
        self,
        _: &'static str,
        _: u32,
        _: &'static str,
        _: usize,
    ) -> Result<Unsupported, Error> {
        Err(unsupported())
    }

    fn serialize_map(self, _: Option<usize>) -> Result<MapBuilder, Error> {
        Ok(MapBuilder::default())
    }

    fn serialize_struct(self, _: &'static str, _: usize) -> Result<MapBuilder, Error> {
        self.serialize_map(None)
    }

    fn serialize_struct_variant(
        self,
        _: &'static str,
        _: u32,
        _: &'static str,
        _: usize,
    ) -> Result<Unsupported, Error> {
        Err(unsupported())
    }
}

impl SerializeSeq for List {
    type Ok = Value;
    type Error = Error;

    fn serialize_element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        self.0.push(value.serialize(Builder)?);
        Ok(())
    }

    fn end(self) -> Result<Value, Error> {
        Ok(self.0.into_iter().collect())
    }
}

impl SerializeMap for MapBuilder {
    type Ok = Value;
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Error> {
        match key.serialize(Builder)? {
            Value::String(key) => self.key = key,
            _ => return Err(unsupported()),
        }
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        let key = std::mem::take(&mut self.key);
        self.done.push((key, value.serialize(Builder)?));
        Ok(())
    }

    fn end(self) -> Result<Value, Error> {
        Ok(Value::map(self.done.into_iter().map(|(key, value)| (Value::String(key), value)).collect()))
    }
}

impl SerializeStruct for MapBuilder {
    type Ok = Value;
    type Error = Error;

    fn serialize_field<T: Serialize + ?Sized>(&mut self, key: &'static str, value: &T) -> Result<(), Error> {
        self.done.push((key.into(), value.serialize(Builder)?));
        Ok(())
    }

    fn skip_field(&mut self, key: &'static str) -> Result<(), Error> {
        let empty = if MAPS.contains(&key) { Value::UnsetMap } else { Value::Unset };
        self.done.push((key.into(), empty));
        Ok(())
    }

    fn end(self) -> Result<Value, Error> {
        Ok(Value::Struct(self.done.into()))
    }
}
