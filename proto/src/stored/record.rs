//! Encoding of structs to which fields can be added later.

/// Implements `Serialize`, `Deserialize` and [`Leveled`](crate::stored::Leveled) for a struct, using an extensible encoding
/// called a record.
///
/// ```text
/// record!(Node { id, name });                         // original fields
/// record!(Node { id, name } 7 { zone } 9 { weight }); // `zone` since level 7, `weight` since level 9
/// ```
///
/// The first byte of a record is the highest protocol level whose fields it contains, or 0 if it has only the original fields.
/// All fields up to that level follow. The fields of a higher level are written only if one of them differs from its default, so
/// equal values have the same encoding in every build. Levels must be listed in ascending order. Never remove or reorder fields,
/// or change their types.
///
/// `record!(json Node ...)` is for structs that also have a JSON form with field names. Such structs derive both serde traits
/// with `#[serde(remote = "Self")]`. In `record!(json Node [note] ...)`, the field `note` exists only in JSON. The record omits it, and
/// decoding gives it its default value.
///
/// `record!(unleveled Node ...)` omits `Leveled`. It is for structs that implement the trait by hand, and for structs that appear
/// in no command, such as the parts of a snapshot.
#[macro_export]
macro_rules! record {
    (json $type:ident $([$($json_only:ident),+])? { $($fields:tt)* } $($later:tt)*) => {
        $crate::record!(@serde $type [is_text $($($json_only)+)?] { $($fields)* } $($later)*);
        $crate::record!(@level $type { $($fields)* } $($later)*);
    };
    (unleveled $type:ident { $($fields:tt)* } $($later:tt)*) => {
        $crate::record!(@serde $type [] { $($fields)* } $($later)*);
    };
    ($type:ident { $($fields:tt)* } $($later:tt)*) => {
        $crate::record!(@serde $type [] { $($fields)* } $($later)*);
        $crate::record!(@level $type { $($fields)* } $($later)*);
    };

    (@serde $type:ident [$($json:ident $($json_only:ident)*)?]
        { $($field:ident),+ $(,)? } $($since:tt { $($new:ident),+ $(,)? })*
    ) => {
        impl $type {
            /// Returns the first byte of the record: the highest protocol level with a non-default field, or 0.
            fn last_level(&self) -> u8 {
                #[allow(unused_mut, reason = "there may be no later levels")]
                let mut last = 0;
                $(if [$($crate::stored::is_set(&self.$new)),+].contains(&true) {
                    last = $since;
                })*
                last
            }
        }

        impl serde::Serialize for $type {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                use serde::ser::SerializeTuple as _;
                $(let $json = serializer.is_human_readable();
                if $json {
                    return $type::serialize(self, serializer);
                })?
                let last = self.last_level();
                // postcard writes no length for a tuple.
                let mut record = serializer.serialize_tuple($crate::record!(@count $($field)+ $($($new)+)*))?;
                record.serialize_element(&last)?;
                $(record.serialize_element(&self.$field)?;)+
                $(if last >= $since {
                    $(record.serialize_element(&self.$new)?;)+
                })*
                record.end()
            }
        }

        impl<'de> serde::Deserialize<'de> for $type {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<$type, D::Error> {
                struct Visitor;

                impl<'de> serde::de::Visitor<'de> for Visitor {
                    type Value = $type;

                    fn expecting(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
                        f.write_str(concat!("a record of ", stringify!($type)))
                    }

                    fn visit_seq<A: serde::de::SeqAccess<'de>>(self, mut seq: A) -> Result<$type, A::Error> {
                        let last: u8 = $crate::stored::next_field(&mut seq)?;
                        if ![0, $($since),*].contains(&last) || last > $crate::stored::newest() {
                            return Err(serde::de::Error::custom("the record has a newer protocol level"));
                        }
                        Ok($type {
                            $($field: $crate::stored::next_field(&mut seq)?,)+
                            $($($new: if last >= $since {
                                $crate::stored::next_field(&mut seq)?
                            } else {
                                Default::default()
                            },)+)*
                            $($($json_only: Default::default(),)*)?
                        })
                    }
                }

                $(let $json = deserializer.is_human_readable();
                if $json {
                    return $type::deserialize(deserializer);
                })?
                let fields = $crate::record!(@count $($field)+ $($($new)+)*);
                deserializer.deserialize_tuple(fields, Visitor)
            }
        }
    };

    (@level $type:ident { $($field:ident),+ $(,)? } $($since:tt { $($new:ident),+ $(,)? })*) => {
        impl $crate::stored::Leveled for $type {
            fn level(&self) -> u8 {
                let own = self.last_level().max($crate::stored::OLDEST);
                let fields = [$($crate::stored::Leveled::level(&self.$field)),+];
                #[allow(unused_mut, reason = "there may be no later fields")]
                let mut level = fields.into_iter().fold(own, u8::max);
                $($(level = level.max($crate::stored::Leveled::level(&self.$new));)+)*
                level
            }
        }
    };

    // Counts the tuple elements: the fields plus the leading level byte.
    (@count $($field:ident)+) => { 1 + [$(stringify!($field)),+].len() };
}

/// Reads the next field of a record.
#[doc(hidden)]
pub fn next_field<'de, T, A>(seq: &mut A) -> Result<T, A::Error>
where
    T: serde::Deserialize<'de>,
    A: serde::de::SeqAccess<'de>,
{
    seq.next_element()?.ok_or_else(|| serde::de::Error::custom("the record is truncated"))
}

/// Whether a field differs from its default.
#[doc(hidden)]
pub fn is_set<T: Default + PartialEq>(field: &T) -> bool {
    *field != T::default()
}
