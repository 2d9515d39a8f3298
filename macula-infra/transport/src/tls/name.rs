//! Server name in the `ClientHello`: identifies the dial and the expected node.
//!
//! The TLS library passes a verifier nothing else about a connection (SNI, RFC 6066). The name has
//! the number of the dial, by which the dialler looks up why its verifier refused, and the expected
//! node, if any: `d7.<52 characters>.macula` or `d7.any.macula`.

use macula_core::identity::NodeId;

/// Server name of one dial.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DialName {
    pub(crate) number: u64,
    /// Required node. `None` for any trusted node.
    pub(crate) expected: Option<NodeId>,
}

const SUFFIX: &str = ".macula";

impl DialName {
    pub(crate) fn encode(self) -> String {
        let expected = self.expected.map_or_else(|| "any".to_owned(), |node| node.to_string());
        format!("d{}.{expected}{SUFFIX}", self.number)
    }

    pub(super) fn decode(text: &str) -> Option<Self> {
        let (number, expected) = text.strip_suffix(SUFFIX)?.strip_prefix('d')?.split_once('.')?;
        let expected = match expected {
            "any" => None,
            node => Some(node.parse().ok()?),
        };
        Some(Self { number: number.parse().ok()?, expected })
    }
}

#[cfg(test)]
mod tests {
    use super::DialName;
    use macula_core::identity::Keypair;

    #[test]
    fn dial_name_round_trips() {
        let node = Keypair::from_seed([7; 32]).node_id();
        for expected in [None, Some(node)] {
            let name = DialName { number: 40, expected };
            assert_eq!(DialName::decode(&name.encode()), Some(name));
        }
        for wrong in ["", "macula", "d1.any", "x1.any.macula", "d1.short.macula"] {
            assert_eq!(DialName::decode(wrong), None, "{wrong}");
        }
    }
}
