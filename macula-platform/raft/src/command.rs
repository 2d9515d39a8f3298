//! Command of a log entry, in files and messages.

use std::fmt::{Debug, Formatter};

use bytes::Bytes;
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Key of the map that holds an extended command.
const EXTENDED_KEY: &str = "extended";

/// Key of the map that holds a command with the prefix [`Command::EXTENDED_V2`].
const EXTENDED_V2_KEY: &str = "extended2";

/// Command of an entry: bytes that the state machine decodes.
#[derive(Clone, PartialEq, Eq)]
pub struct Command(pub Bytes);

impl Command {
    /// Prefix of the commands that releases up to 0.2.0 cannot apply. No MessagePack value begins like this.
    ///
    /// An earlier release would skip the command, and continue with a wrong state. So the command is encoded as a map, and
    /// such a release refuses the whole request or file.
    pub const EXTENDED: &[u8] = &[0xc1, 1];

    /// Prefix of the commands that releases up to 0.3.0 cannot apply. Release 0.3.0 refuses the key of their map.
    pub const EXTENDED_V2: &[u8] = &[0xc1, 2];
}

impl Debug for Command {
    fn fmt(&self, f: &mut Formatter<'_>) -> std::fmt::Result {
        write!(f, "Command({} bytes)", self.0.len())
    }
}

impl Serialize for Command {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.0.starts_with(Self::EXTENDED) {
            serializer.collect_map([(EXTENDED_KEY, &self.0)])
        } else if self.0.starts_with(Self::EXTENDED_V2) {
            serializer.collect_map([(EXTENDED_V2_KEY, &self.0)])
        } else {
            self.0.serialize(serializer)
        }
    }
}

impl<'de> Deserialize<'de> for Command {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(CommandVisitor).map(Self)
    }
}

struct CommandVisitor;

impl<'de> Visitor<'de> for CommandVisitor {
    type Value = Bytes;

    fn expecting(&self, f: &mut Formatter<'_>) -> std::fmt::Result {
        f.write_str("a command")
    }

    fn visit_bytes<E: Error>(self, command: &[u8]) -> Result<Bytes, E> {
        Ok(Bytes::copy_from_slice(command))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Bytes, A::Error> {
        match map.next_entry()? {
            Some((EXTENDED_KEY | EXTENDED_V2_KEY, command)) => Ok(command),
            _ => Err(Error::custom("the command is of a later release")),
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use macula_core::wire::{decode, encode};

    use super::Command;

    #[test]
    fn decoder_of_earlier_releases_refuses_only_extended_commands() {
        for (prefix, is_refused) in [(Command::EXTENDED, true), (b"\x85", false)] {
            let command = Command([prefix, b"rest"].concat().into());
            let encoded = encode(&command).unwrap();
            assert_eq!(decode::<Bytes>(&encoded).is_err(), is_refused);
            assert_eq!(decode(&encoded), Ok(command));
        }
    }

    #[test]
    fn second_extended_form_has_a_key_of_its_own() {
        let command = Command(Bytes::from_static(Command::EXTENDED_V2));
        let encoded = encode(&command).unwrap();
        assert_eq!(encoded, b"\x81\xa9extended2\xc4\x02\xc1\x02"[..]);
        assert_eq!(decode(&encoded), Ok(command));
    }
}
