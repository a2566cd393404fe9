//! Reads and edits protobuf messages without a schema.
//!
//! A path is a list of field numbers in nested messages. If a field is repeated, the path leads to all of its messages.
//!
//! A function returns [`Malformed`] if a message on the path can't be decoded, or if a field has another type.
//!
//! Source: protobuf.dev, "Encoding".

use thiserror::Error;

/// The first bytes of a Kubernetes object in protobuf. A `runtime.Unknown` follows, which has the object in field 2.
pub const PROTOBUF: &[u8] = b"k8s\0";

/// The bytes are not a valid protobuf message, or a field has an unexpected type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("not a valid protobuf message")]
pub struct Malformed;

/// A field's value, by wire type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Value<'a> {
    /// A number or a bool.
    Varint(u64),
    /// A text, a nested message, or bytes.
    Bytes(&'a [u8]),
    /// A number with four or eight bytes. This project needs none.
    Fixed,
}

impl<'a> Value<'a> {
    pub(crate) fn varint(self) -> Result<u64, Malformed> {
        match self {
            Self::Varint(value) => Ok(value),
            _ => Err(Malformed),
        }
    }

    /// A nested message, or bytes. A field of another type is [`Malformed`].
    pub fn bytes(self) -> Result<&'a [u8], Malformed> {
        match self {
            Self::Bytes(value) => Ok(value),
            _ => Err(Malformed),
        }
    }
}

/// An iterator over the fields of a message, as pairs of number and value. It ends after the first error.
pub(crate) struct Fields<'a>(pub(crate) &'a [u8]);

impl<'a> Fields<'a> {
    fn read_field(&mut self) -> Result<(u64, Value<'a>), Malformed> {
        let tag = read_varint(&mut self.0)?;
        let number = tag >> 3;
        if number == 0 || number > (1 << 29) - 1 {
            return Err(Malformed);
        }
        let value = match tag & 7 {
            0 => Value::Varint(read_varint(&mut self.0)?),
            1 => self.take(8).map(|_| Value::Fixed)?,
            2 => {
                let length = read_varint(&mut self.0)?;
                Value::Bytes(self.take(length)?)
            }
            5 => self.take(4).map(|_| Value::Fixed)?,
            // Groups (3 and 4) are deprecated, and etcd doesn't use them.
            _ => return Err(Malformed),
        };
        Ok((number, value))
    }

    fn take(&mut self, length: u64) -> Result<&'a [u8], Malformed> {
        let length = usize::try_from(length).map_err(|_| Malformed)?;
        self.0.split_off(..length).ok_or(Malformed)
    }
}

impl<'a> Iterator for Fields<'a> {
    type Item = Result<(u64, Value<'a>), Malformed>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.0.is_empty() {
            return None;
        }
        let field = self.read_field();
        if field.is_err() {
            self.0 = &[];
        }
        Some(field)
    }
}

fn read_varint(rest: &mut &[u8]) -> Result<u64, Malformed> {
    let mut value = 0u64;
    for position in 0..10 {
        let &byte = rest.split_off_first().ok_or(Malformed)?;
        // The tenth byte can only have the 64th bit.
        if position == 9 && byte > 1 {
            return Err(Malformed);
        }
        value |= u64::from(byte & 0x7f) << (7 * position);
        if byte & 0x80 == 0 {
            return Ok(value);
        }
    }
    Err(Malformed)
}

/// The values of all fields at a path.
pub fn values<'a>(message: &'a [u8], path: &[u64]) -> Result<Vec<Value<'a>>, Malformed> {
    let Some((&number, below)) = path.split_first() else {
        return Ok(vec![Value::Bytes(message)]);
    };
    let mut found = Vec::new();
    for field in Fields(message) {
        match field? {
            (next, _) if next != number => {}
            (_, value) if below.is_empty() => found.push(value),
            (_, value) => found.extend(values(value.bytes()?, below)?),
        }
    }
    Ok(found)
}

/// The last text at a path. Returns an empty text if there is none, as protobuf does.
pub fn text<'a>(message: &'a [u8], path: &[u64]) -> Result<&'a str, Malformed> {
    match values(message, path)?.last() {
        Some(value) => str::from_utf8(value.bytes()?).map_err(|_| Malformed),
        None => Ok(""),
    }
}

/// The value of a key in a `map<string, string>`.
pub fn map_value<'a>(
    message: &'a [u8],
    path: &[u64],
    key: &str,
) -> Result<Option<&'a str>, Malformed> {
    for entry in values(message, path)? {
        let entry = entry.bytes()?;
        if text(entry, &[1])? == key {
            return text(entry, &[2]).map(Some);
        }
    }
    Ok(None)
}

/// Removes the fields for which `unwanted` returns true from the messages at a path.
///
/// All other bytes stay as they are, except the lengths of the enclosing messages.
pub fn remove(
    message: &[u8],
    path: &[u64],
    unwanted: &dyn Fn(u64, Value) -> bool,
) -> Result<Vec<u8>, Malformed> {
    let mut edited = Vec::with_capacity(message.len());
    let mut fields = Fields(message);
    while let rest @ [_, ..] = fields.0 {
        let (number, value) = fields.read_field()?;
        let field = &rest[..rest.len() - fields.0.len()];
        match path.split_first() {
            None if unwanted(number, value) => {}
            Some((&next, below)) if next == number => {
                let nested = value.bytes()?;
                let shorter = remove(nested, below, unwanted)?;
                if shorter.len() == nested.len() {
                    edited.extend(field);
                } else {
                    edited.extend(bytes(number, &shorter));
                }
            }
            _ => edited.extend(field),
        }
    }
    Ok(edited)
}

/// Writes a text, a nested message or bytes as a field.
fn bytes(field: u64, value: &[u8]) -> Vec<u8> {
    let (tag, length) = (varint(field << 3 | 2), varint(value.len() as u64));
    [&tag, &length, value].concat()
}

fn varint(mut value: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    while value > 0x7f {
        bytes.push(value as u8 | 0x80);
        value >>= 7;
    }
    bytes.push(value as u8);
    bytes
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::tests::Random;

    fn fields(message: &[u8]) -> Result<Vec<(u64, Value<'_>)>, Malformed> {
        Fields(message).collect()
    }

    #[test]
    fn every_wire_type_is_read() {
        let message = [
            0x08, 0x96, 0x01, 0x12, 0x02, b'h', b'i', 0x1d, 1, 0, 0, 0, 0x21, 2, 0, 0, 0, 0, 0, 0,
            0,
        ];
        let expected = vec![
            (1, Value::Varint(150)),
            (2, Value::Bytes(b"hi")),
            (3, Value::Fixed),
            (4, Value::Fixed),
        ];
        assert_eq!(fields(&message), Ok(expected));
    }

    #[test]
    fn written_fields_can_be_read() {
        let number = |field: u64, value| [varint(field << 3), varint(value)].concat();
        let message = [number(1, 300), bytes(2, &[7; 200]), number(3, u64::MAX)].concat();
        let expected = vec![
            (1, Value::Varint(300)),
            (2, Value::Bytes(&[7; 200])),
            (3, Value::Varint(u64::MAX)),
        ];
        assert_eq!(fields(&message), Ok(expected));
    }

    #[test]
    fn malformed_messages_are_errors() {
        for message in [
            &[0x08][..],         // no value
            &[0x08, 0x80],       // truncated varint
            &[0x12, 0x05, b'h'], // shorter than its length
            &[0x0b],             // a group
            &[0x00, 0x00],       // field 0
            &[
                0x08, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x02,
            ], // 65 bits
            &[
                0x12, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01, b'h',
            ], // length of 2^64-1
        ] {
            assert_eq!(fields(message), Err(Malformed), "{message:x?}");
        }
    }

    #[test]
    fn random_bytes_cause_no_panic() {
        let mut random = Random(1);
        for _ in 0..10_000 {
            let message: Vec<u8> = (0..random.below(30)).map(|_| random.next() as u8).collect();
            assert!(Fields(&message).count() <= message.len());
        }
    }

    fn put_varint(to: &mut Vec<u8>, mut value: u64) {
        while value >= 0x80 {
            to.push(value as u8 | 0x80);
            value >>= 7;
        }
        to.push(value as u8);
    }

    /// A message as a tree, to compare with.
    #[derive(Clone, Debug)]
    enum Node {
        Number(u64),
        Text(Vec<u8>),
        Message(Vec<(u64, Node)>),
    }

    fn encode(fields: &[(u64, Node)]) -> Vec<u8> {
        let mut bytes = Vec::new();
        for (number, node) in fields {
            let nested = match node {
                Node::Number(value) => {
                    put_varint(&mut bytes, number << 3);
                    put_varint(&mut bytes, *value);
                    continue;
                }
                Node::Text(text) => text.clone(),
                Node::Message(fields) => encode(fields),
            };
            put_varint(&mut bytes, number << 3 | 2);
            put_varint(&mut bytes, nested.len() as u64);
            bytes.extend(nested);
        }
        bytes
    }

    /// A random message. Only fields 1 and 2 are messages, so that random paths of these numbers exist.
    fn message() -> impl Strategy<Value = Vec<(u64, Node)>> {
        let leaf = (3..40_u64).prop_flat_map(|number| {
            let node = prop_oneof![
                any::<u64>().prop_map(Node::Number),
                any::<Vec<u8>>().prop_map(Node::Text),
            ];
            node.prop_map(move |node| (number, node))
        });
        let field = leaf.prop_recursive(4, 64, 8, |field| {
            let fields = proptest::collection::vec(field, 0..8);
            (1..3_u64, fields).prop_map(|(number, fields)| (number, Node::Message(fields)))
        });
        proptest::collection::vec(field, 0..8)
    }

    fn remove_from_tree(fields: &mut Vec<(u64, Node)>, path: &[u64], unwanted: u64) {
        let Some((next, below)) = path.split_first() else {
            fields.retain(|(number, _)| *number != unwanted);
            return;
        };
        for (number, node) in fields {
            if let Node::Message(fields) = node
                && number == next
            {
                remove_from_tree(fields, below, unwanted);
            }
        }
    }

    proptest! {
        #[test]
        fn all_other_fields_stay_byte_for_byte(
            mut tree in message(),
            path in proptest::collection::vec(1..3_u64, 0..4),
            unwanted in 1..40_u64,
        ) {
            let bytes = encode(&tree);
            let edited = remove(&bytes, &path, &|number, _| number == unwanted);
            remove_from_tree(&mut tree, &path, unwanted);
            prop_assert_eq!(edited, Ok(encode(&tree)));
        }

        #[test]
        fn editing_random_bytes_causes_no_panic(bytes: Vec<u8>, path: Vec<u64>) {
            let _ = remove(&bytes, &path, &|number, _| number % 2 == 0);
            let _ = map_value(&bytes, &path, "a");
        }
    }
}
