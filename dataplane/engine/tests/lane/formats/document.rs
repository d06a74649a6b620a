//! A decoder driven by `FORMATS.md`. The document's tables are its only source of field layouts.

use std::collections::BTreeMap;

const TEXT: &str = include_str!("../../../../../FORMATS.md");

/// The parsed tables of the document.
pub struct Document {
    structures: BTreeMap<String, Vec<Field>>,
    /// Code tables by name. Each maps a code to the fields that follow it.
    codes: BTreeMap<String, BTreeMap<u8, Vec<Field>>>,
    magics: BTreeMap<String, Vec<u8>>,
    /// The version of each versioned structure.
    versions: BTreeMap<String, u128>,
}

#[derive(Clone, Debug)]
struct Field {
    name: String,
    offset: Option<usize>,
    size: Size,
    /// The field is present only if the named earlier field has this value or, if none is given, is nonzero.
    only_if: Option<(String, Option<u128>)>,
}

#[derive(Clone, Debug)]
enum Size {
    Bytes(usize),
    /// The element count and element type.
    List(Count, Element),
}

#[derive(Clone, Debug)]
enum Count {
    /// The count is stored in the 4 bytes before the list.
    Before,
    Of(usize),
    In(String),
}

#[derive(Clone, Debug)]
enum Element {
    Structure(String),
    Fields(Vec<Field>),
}

/// Decoded fields, in document order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Values(Vec<(String, Value)>);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Value {
    Number(u128),
    List(Vec<Values>),
}

impl Values {
    /// Returns field `name` as an integer of up to 8 bytes.
    pub fn get(&self, name: &str) -> u64 {
        u64::try_from(self.wide(name)).expect("it has 8 bytes at most")
    }

    /// Returns field `name` as an integer of up to 16 bytes.
    pub fn wide(&self, name: &str) -> u128 {
        match self.find(name) {
            Some(Value::Number(number)) => *number,
            found => panic!("the document has no number {name}: {found:?}"),
        }
    }

    /// Returns the list in field `name`, or an empty list if the field is absent.
    pub fn list(&self, name: &str) -> &[Self] {
        match self.find(name) {
            Some(Value::List(list)) => list,
            None => &[],
            found => panic!("the document has no list {name}: {found:?}"),
        }
    }

    /// Returns the list in field `name` as bytes.
    pub fn bytes(&self, name: &str) -> Vec<u8> {
        self.list(name).iter().map(|one| one.get("byte") as u8).collect()
    }

    fn find(&self, name: &str) -> Option<&Value> {
        self.0.iter().find(|(other, _)| other == name).map(|(_, value)| value)
    }

    /// Returns all integer fields with their names. Fields in lists are named like `list 0 name`.
    pub fn flat(&self) -> Vec<(String, u128)> {
        let mut all = Vec::new();
        for (name, value) in &self.0 {
            match value {
                Value::Number(number) => all.push((name.clone(), *number)),
                Value::List(list) => {
                    for (nth, values) in list.iter().enumerate() {
                        let inside = values.flat().into_iter();
                        all.extend(inside.map(|(inner, number)| (format!("{name} {nth} {inner}"), number)));
                    }
                }
            }
        }
        all
    }
}

impl Document {
    pub fn load() -> Self {
        let (mut structures, mut codes) = (BTreeMap::new(), BTreeMap::new());
        let (mut magics, mut versions) = (BTreeMap::new(), BTreeMap::new());
        for table in tables() {
            let (head, rows) = table.split_first().expect("a table has a head");
            match head[0] {
                "Offset" => {
                    let fields = rows.iter().map(|row| Field::of_row(row)).collect();
                    assert!(structures.insert(head[2].to_owned(), fields).is_none(), "{} twice", head[2]);
                }
                "Code" => {
                    let code = |row: &Vec<&str>| (row[0].parse().expect("a code"), fields(row[2]));
                    codes.insert(head[1].to_owned(), rows.iter().map(code).collect());
                }
                "Structure" => {
                    let hex = |byte: &str| u8::from_str_radix(byte, 16).expect("a byte in hexadecimal");
                    let magic = |row: &Vec<&str>| row[1].trim_matches('`').split(' ').map(hex).collect();
                    magics.extend(rows.iter().map(|row| (row[0].to_owned(), magic(row))));
                    for row in rows.iter().filter(|row| !row[2].is_empty()) {
                        versions.insert(row[0].to_owned(), row[2].parse().expect("a version"));
                    }
                }
                _ => {}
            }
        }
        Self { structures, codes, magics, versions }
    }

    /// Decodes structure `name` from the front of `bytes`. Returns `None` if the magic is wrong, a field that
    /// must be zero is not, or the input is too short.
    pub fn read(&self, name: &str, bytes: &mut &[u8]) -> Option<Values> {
        let magic = self.magics.get(name).map_or(&[][..], Vec::as_slice);
        let fields = self.structures.get(name).unwrap_or_else(|| panic!("the document has no {name}"));
        self.fields(fields, magic, bytes)
    }

    /// Decodes a code from table `name` and the fields that follow it.
    pub fn read_code(&self, name: &str, bytes: &mut &[u8]) -> Option<(u8, Values)> {
        let code = bytes.split_off_first()?;
        Some((*code, self.fields(self.codes[name].get(code)?, &[], bytes)?))
    }

    /// Returns the version of structure `name`.
    pub fn version(&self, name: &str) -> u128 {
        self.versions[name]
    }

    /// Returns the codes that table `name` defines.
    pub fn codes(&self, name: &str) -> Vec<u8> {
        self.codes[name].keys().copied().collect()
    }

    fn fields(&self, fields: &[Field], magic: &[u8], bytes: &mut &[u8]) -> Option<Values> {
        let (total_bytes, mut values) = (bytes.len(), Values::default());
        for field in fields {
            let is_present = match &field.only_if {
                Some((other, Some(value))) => values.wide(other) == *value,
                Some((other, None)) => values.wide(other) != 0,
                None => true,
            };
            if !is_present {
                continue;
            }
            let at = total_bytes - bytes.len();
            assert!(field.offset.is_none_or(|offset| offset == at), "{} is at {at}", field.name);
            let value = match &field.size {
                Size::Bytes(len) => {
                    let taken = bytes.split_off(..*len)?;
                    match field.name.as_str() {
                        "zero" if taken.iter().all(|byte| *byte == 0) => continue,
                        "magic" if taken == magic => continue,
                        "zero" | "magic" => return None,
                        _ => Value::Number(number(taken)),
                    }
                }
                Size::List(count, element) => {
                    let count = match count {
                        Count::Before => number(bytes.split_off(..4)?) as usize,
                        Count::Of(count) => *count,
                        Count::In(name) => values.get(name) as usize,
                    };
                    let decode_element = |_| match element {
                        Element::Structure(name) => self.read(name, bytes),
                        Element::Fields(fields) => self.fields(fields, &[], bytes),
                    };
                    Value::List((0..count).map(decode_element).collect::<Option<_>>()?)
                }
            };
            values.0.push((field.name.clone(), value));
        }
        Some(values)
    }
}

/// Returns the tag of `bytes` as the document defines it, for the structure at `offset` of the segment with `secret`.
pub fn tag(secret: u128, offset: usize, purpose: u8, bytes: &[u8]) -> u128 {
    let key = [&secret.to_le_bytes()[..], &(offset as u32).to_le_bytes(), &[purpose], &[0; 11]].concat();
    number(&blake3::keyed_hash(&key.try_into().expect("a key has 32 bytes"), bytes).as_bytes()[..16])
}

fn number(bytes: &[u8]) -> u128 {
    assert!(bytes.len() <= 16, "no number has {} bytes", bytes.len());
    bytes.iter().rev().fold(0, |number, byte| number << 8 | u128::from(*byte))
}

/// Returns the cells of each table in the document, header row first.
fn tables() -> Vec<Vec<Vec<&'static str>>> {
    let lines: Vec<_> = TEXT.lines().collect();
    let tables = lines.split(|line| !line.starts_with('|')).filter(|lines| lines.len() > 2);
    let cells = |line: &&'static str| line.trim_matches('|').split('|').map(str::trim).collect();
    let is_row = |line: &&&str| !line.starts_with("|---");
    tables.map(|lines| lines.iter().filter(is_row).map(cells).collect()).collect()
}

impl Field {
    fn of_row(row: &[&str]) -> Self {
        let [offset, size, name, _] = row else { panic!("{row:?} is not a field") };
        let (size, only_if) = match size.split_once(" if ") {
            Some((size, condition)) => (size, Some(condition)),
            None => (*size, None),
        };
        let only_if = only_if.map(|condition| match condition.rsplit_once(' ') {
            Some((name, value)) if value.parse::<u128>().is_ok() => (name.into(), value.parse().ok()),
            _ => (condition.into(), None),
        });
        Self {
            name: (*name).to_owned(),
            offset: (!offset.is_empty()).then(|| offset.parse().expect("an offset")),
            size: size_of(size),
            only_if,
        }
    }
}

fn size_of(text: &str) -> Size {
    let Some((count, element)) = text.split_once('[') else {
        return Size::Bytes(text.parse().unwrap_or_else(|_| panic!("{text} is not a size")));
    };
    let count = match count.trim_end().strip_suffix(" x") {
        Some(count) => count.parse().map_or_else(|_| Count::In(count.into()), Count::Of),
        None => Count::Before,
    };
    let element = element.strip_suffix(']').expect("a list ends");
    let is_structure = !element.contains(|char: char| char.is_ascii_digit());
    Size::List(
        count,
        if is_structure { Element::Structure(element.into()) } else { Element::Fields(fields(element)) },
    )
}

/// Parses a list of fields with sizes, such as `segment 4, blocks [granules 1, crc 4]`.
fn fields(text: &str) -> Vec<Field> {
    let (mut all, mut rest) = (Vec::new(), text);
    while !rest.is_empty() {
        let comma = rest.find(", ").unwrap_or(rest.len());
        let (end, at) = match rest.find('[').filter(|list| *list < comma) {
            Some(list) => (rest.find(']').expect("a list ends") + 1, list),
            None => (comma, rest[..comma].rfind(' ').expect("a size follows the name") + 1),
        };
        let (name, size) = (rest[..at].trim_end().to_owned(), size_of(&rest[at..end]));
        all.push(Field { name, offset: None, size, only_if: None });
        rest = rest[end..].trim_start_matches(", ");
    }
    all
}
