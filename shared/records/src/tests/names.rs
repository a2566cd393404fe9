//! Finds all fields and variants within a type. It plays a data format, and notes the names that serde asks it for.

use std::any::type_name;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use serde::de::value::Error;
use serde::de::{
    DeserializeOwned, DeserializeSeed, EnumAccess, IntoDeserializer, MapAccess, SeqAccess, VariantAccess, Visitor,
};
use serde::{Deserializer, forward_to_deserialize_any};

type Names = &'static [&'static str];

/// A line for each struct with its fields, and for each enum with its variants.
pub fn of<T: DeserializeOwned>() -> BTreeSet<String> {
    let mut tracer = Tracer::default();
    loop {
        T::deserialize(&mut tracer).unwrap();
        if tracer.enums.values().all(|(visits, variants)| visits >= variants) {
            return tracer.lines;
        }
    }
}

#[derive(Default)]
struct Tracer {
    lines: BTreeSet<String>,
    /// How often each enum was read, and how many variants it has. Each visit takes the next variant.
    enums: BTreeMap<&'static str, (usize, usize)>,
    /// The enum and the variant that are being read.
    variant: (&'static str, &'static str),
    /// The type of the value that is being read.
    wanted: &'static str,
}

impl Tracer {
    fn note(&mut self, name: &str, names: Names) {
        self.lines.insert(format!("{name}: {}", names.join(" ")));
    }

    fn value<'de, S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        self.wanted = type_name::<S::Value>();
        seed.deserialize(self)
    }
}

impl<'de> Deserializer<'de> for &mut Tracer {
    type Error = Error;

    forward_to_deserialize_any! {
        i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf bool unit unit_struct
        tuple_struct identifier ignored_any
    }

    /// A value that the wanted type accepts.
    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.wanted.trim_end_matches('>').rsplit([':', '<']).next().unwrap() {
            "bool" => visitor.visit_bool(true),
            "u8" | "u16" | "u32" | "u64" | "usize" | "i32" | "i64" => visitor.visit_u64(1),
            "Timestamp" => visitor.visit_str("2026-11-22T06:00:00Z"),
            "Uuid" => visitor.visit_bytes(&[0; 16]),
            "MemberKey" => visitor.visit_str("main/a"),
            _ => visitor.visit_str("r-1"),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.wanted = type_name::<V::Value>();
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(1, visitor)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(1, visitor)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(Items(self, 0..length))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_map(Items(self, 0..1))
    }

    fn deserialize_struct<V: Visitor<'de>>(self, name: &str, fields: Names, visitor: V) -> Result<V::Value, Error> {
        self.note(name, fields);
        self.deserialize_tuple(fields.len(), visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(self, name: &'static str, all: Names, visitor: V) -> Result<V::Value, Error> {
        self.note(name, all);
        let (visits, _) = self.enums.entry(type_name::<V::Value>()).or_insert((0, all.len()));
        self.variant = (name, all[*visits % all.len()]);
        *visits += 1;
        visitor.visit_enum(self)
    }
}

impl<'de> EnumAccess<'de> for &mut Tracer {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Error> {
        seed.deserialize(self.variant.1.into_deserializer()).map(|variant| (variant, self))
    }
}

impl<'de> VariantAccess<'de> for &mut Tracer {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        self.value(seed)
    }

    fn tuple_variant<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(length, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: Names, visitor: V) -> Result<V::Value, Error> {
        let (name, variant) = self.variant;
        self.note(&format!("{name}::{variant}"), fields);
        self.deserialize_tuple(fields.len(), visitor)
    }
}

/// The items that are left of a list, a map or a struct.
struct Items<'a>(&'a mut Tracer, Range<usize>);

impl<'de> SeqAccess<'de> for Items<'_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        self.1.next().map(|_| self.0.value(seed)).transpose()
    }
}

impl<'de> MapAccess<'de> for Items<'_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        self.0.value(seed)
    }
}
