//! Compares wire messages with stored files, so that a test notices when a format changes: either their bytes, or the
//! schema of their serde types.
//!
//! A `Deserialize` implementation tells its deserializer which fields or variants it expects. A probe is a deserializer
//! that descends to one member of a type, and then fails with what was expected there. A probe cannot see default
//! values, or the members of internally tagged and untagged enums.

use std::iter::once;

use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{
    self, DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, IntoDeserializer, VariantAccess,
    Visitor,
};

type Names = &'static [&'static str];

/// Returns a line for each struct and each enum variant that `T` contains, with the names and types of their members.
#[must_use]
pub fn schema_of<T: DeserializeOwned>() -> Vec<String> {
    let mut walk =
        Walk { probe: |path| T::deserialize(Probe::Path(path)).err(), open: vec![], lines: vec![] };
    walk.describe(&[]);
    walk.lines
}

/// Compares the lines of [`schema_of`] with the text of a stored file.
///
/// # Panics
/// If they differ. The message has the lines to remove from the file and to add to it.
#[track_caller]
pub fn assert_schema(actual: &[String], stored: &str) {
    let (actual, stored): (Vec<_>, Vec<_>) =
        (actual.iter().map(String::as_str).collect(), stored.lines().collect());
    let only_in = |sign: char, these: &[&str], others: &[&str]| -> String {
        these.iter().filter(|line| !others.contains(line)).map(|line| format!("{sign} {line}\n")).collect()
    };
    assert!(
        actual == stored,
        "a format or the order of its lines has changed; see \"Compatibility\" in CONTRIBUTING.md\n{}{}",
        only_in('-', &stored, &actual),
        only_in('+', &actual, &stored),
    );
}

/// Compares encoded messages with a stored file, which has each of them as a line of hexadecimal digits.
///
/// # Panics
/// As [`assert_schema`].
#[track_caller]
pub fn assert_bytes(messages: impl Iterator<Item: AsRef<[u8]>>, stored: &str) {
    let line = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    assert_schema(&messages.map(|bytes| line(bytes.as_ref())).collect::<Vec<String>>(), stored);
}

/// What a type expects at the end of a path.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[error("{self:?}")]
enum Shape {
    Plain(&'static str),
    /// An option, a list, a tuple or the values of a map, with the number of member types.
    Container(&'static str, usize),
    Struct(&'static str, Names),
    Enum(&'static str, Names),
}

impl de::Error for Shape {
    /// The type has refused a [`Probe::Sample`], so the path cannot be followed.
    fn custom<T: std::fmt::Display>(_: T) -> Self {
        Self::Plain("unknown")
    }
}

struct Walk {
    probe: fn(&[usize]) -> Option<Shape>,
    /// The structs and enums along the current path. A type that contains itself is not entered again.
    open: Vec<Shape>,
    lines: Vec<String>,
}

impl Walk {
    /// Returns the name of the type at `path`, and adds the lines that define it.
    fn describe(&mut self, path: &[usize]) -> String {
        let shape = (self.probe)(path).expect("a probe yields no value");
        let member = |walk: &mut Self, index: usize| walk.describe(&[path, &[index]].concat());
        let (name, names) = match shape {
            Shape::Plain(name) => return name.to_owned(),
            Shape::Container(name, count) => {
                let members: Vec<_> = (0..count).map(|index| member(self, index)).collect();
                return match count > 2 && members.iter().all(|member| *member == members[0]) {
                    true => format!("{name}<{count} x {}>", members[0]),
                    false => format!("{name}<{}>", members.join(", ")),
                };
            }
            Shape::Struct(name, _) | Shape::Enum(name, _) if self.open.contains(&shape) => {
                return name.to_owned();
            }
            Shape::Struct(name, names) | Shape::Enum(name, names) => (name, names),
        };
        self.open.push(shape);
        let members: Vec<_> = names
            .iter()
            .enumerate()
            .map(|(index, name)| format!("{name}: {}", member(self, index)))
            .collect();
        let lines = match self.open.pop() {
            Some(Shape::Struct("", _)) => return format!("{{ {} }}", members.join(", ")),
            Some(Shape::Struct(..)) => vec![format!("{name} {{ {} }}", members.join(", "))],
            _ => members.iter().map(|variant| format!("{name}::{variant}")).collect(),
        };
        for line in lines {
            if !self.lines.contains(&line) {
                self.lines.push(line);
            }
        }
        name.to_owned()
    }
}

#[derive(Clone, Copy)]
enum Probe<'a> {
    /// Descends through the members with these indexes.
    Path(&'a [usize]),
    /// Yields a number or a text, for the key of a map or an element of a tuple that precedes the path.
    Sample,
}

impl Probe<'_> {
    /// Returns the index of the next member and its probe, or fails with `shape` at the end of the path.
    fn descend(self, shape: Shape) -> Result<(usize, Self), Shape> {
        match self {
            Self::Path([index, rest @ ..]) => Ok((*index, Self::Path(rest))),
            Self::Path([]) => Err(shape),
            Self::Sample => Err(de::Error::custom("")),
        }
    }
}

impl IntoDeserializer<'_, Shape> for Probe<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

/// Defines the methods for types without members, and the visit that yields a sample of each.
macro_rules! plain {
    ($visit:ident($sample:expr): $($method:ident)*) => { $(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Shape> {
            match self {
                Self::Path(_) => Err(Shape::Plain(&stringify!($method)["deserialize_".len()..])),
                Self::Sample => visitor.$visit($sample),
            }
        }
    )* };
}

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = Shape;

    plain!(visit_u64(1): deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128);
    plain!(visit_u64(1): deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128);
    plain!(visit_f64(1.0): deserialize_f32 deserialize_f64);
    plain!(visit_bool(true): deserialize_bool);
    // Valid as a UUID and as a name.
    plain!(visit_str("a0000000-0000-0000-0000-000000000000"): deserialize_str deserialize_string deserialize_any
        deserialize_char deserialize_bytes deserialize_byte_buf deserialize_unit deserialize_identifier
        deserialize_ignored_any);

    fn deserialize_unit_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value, Shape> {
        self.deserialize_unit(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value, Shape> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Shape> {
        visitor.visit_some(self.descend(Shape::Container("option", 1))?.1)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Shape> {
        visitor.visit_seq(SeqDeserializer::new(once(self.descend(Shape::Container("list", 1))?.1)))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Shape> {
        let (_, value) = self.descend(Shape::Container("map", 1))?;
        visitor.visit_map(MapDeserializer::new(once((Self::Sample, value))))
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, count: usize, visitor: V) -> Result<V::Value, Shape> {
        let (index, member) = self.descend(Shape::Container("tuple", count))?;
        visitor.visit_seq(SeqDeserializer::new(std::iter::repeat_n(Self::Sample, index).chain([member])))
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &str,
        count: usize,
        visitor: V,
    ) -> Result<V::Value, Shape> {
        self.deserialize_tuple(count, visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: Names,
        visitor: V,
    ) -> Result<V::Value, Shape> {
        let (index, value) = self.descend(Shape::Struct(name, fields))?;
        visitor.visit_map(MapDeserializer::new(once((fields[index], value))))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: Names,
        visitor: V,
    ) -> Result<V::Value, Shape> {
        let (index, value) = self.descend(Shape::Enum(name, variants))?;
        visitor.visit_enum(Variant(variants[index], value))
    }
}

struct Variant<'a>(&'static str, Probe<'a>);

impl<'de, 'a> EnumAccess<'de> for Variant<'a> {
    type Error = Shape;
    type Variant = Probe<'a>;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Probe<'a>), Shape> {
        Ok((seed.deserialize(de::value::StrDeserializer::<Shape>::new(self.0))?, self.1))
    }
}

impl<'de> VariantAccess<'de> for Probe<'_> {
    type Error = Shape;

    fn unit_variant(self) -> Result<(), Shape> {
        Err(Shape::Plain("unit"))
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Shape> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, count: usize, visitor: V) -> Result<V::Value, Shape> {
        self.deserialize_tuple(count, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: Names, visitor: V) -> Result<V::Value, Shape> {
        self.deserialize_struct("", fields, visitor)
    }
}
