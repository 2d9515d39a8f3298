//! Signatures of broadcast messages. They prove that the publisher published a message to that
//! topic at that position, whichever member forwards it.
//!
//! Verifying a signature for each message would cost a member more than all other work on it. So
//! messages that are published together are signed together. They are the leaves of a hash tree
//! (Merkle, 1987) whose root is signed once. Each message carries that signature and its own path
//! to the root. Once a member has verified a root, the other messages of the batch take only a few
//! hashes.
//!
//! A member may declare a message with an expiry as expired. Then the hash of the payload replaces
//! the payload, so the leaf stays the same. A message without an expiry cannot be declared as
//! expired.

use std::collections::VecDeque;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use macula_core::identity::{Keypair, NodeId, Signature, digest};

use super::message::TreeId;

/// Maximum number of messages that are signed together.
pub(crate) const BATCH_MAX: usize = 16;

/// Maximum number of verified roots that a member remembers. Messages may arrive out of order.
const ROOTS_MAX: usize = 64;

/// Prefix of the signed data, which separates it from other uses of the key.
const CONTEXT: &[u8] = b"macula broadcast 1";

type Hash = [u8; 32];

/// A message of a broadcast, as its publisher has signed it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Leaf {
    /// Sequence number in the broadcast.
    pub(crate) sequence: u64,
    /// Set if the message has an expiry.
    pub(crate) has_expiry: bool,
    /// Hash of the payload.
    pub(crate) digest: Hash,
}

impl Leaf {
    pub(crate) fn new(sequence: u64, has_expiry: bool, payload: &[u8]) -> Self {
        Self { sequence, has_expiry, digest: digest(payload) }
    }

    fn hash(&self, tree: TreeId) -> Hash {
        let mut bytes = BytesMut::with_capacity(96);
        bytes.put_u8(0);
        bytes.put_slice(tree.publisher.as_bytes());
        bytes.put_u64(tree.number);
        bytes.put_u64(self.sequence);
        bytes.put_u8(self.has_expiry.into());
        bytes.put_slice(&self.digest);
        digest(&bytes)
    }
}

fn parent(left: &Hash, right: &Hash) -> Hash {
    digest(&[&[1], left.as_slice(), right.as_slice()].concat())
}

fn signed_data(root: &Hash, count: u8) -> Vec<u8> {
    [CONTEXT, root.as_slice(), &[count]].concat()
}

/// Signs messages together, and returns the proof of each.
pub(crate) fn sign(key: &Keypair, tree: TreeId, batch: &[Leaf]) -> Vec<Bytes> {
    let mut level: Vec<Hash> = batch.iter().map(|leaf| leaf.hash(tree)).collect();
    let mut paths: Vec<Vec<Hash>> = vec![Vec::new(); level.len()];
    let mut height = 0;
    while level.len() > 1 {
        for (index, path) in paths.iter_mut().enumerate() {
            // `index >> height` is the leaf's ancestor on this level, whose sibling differs in the
            // last bit.
            path.extend(level.get((index >> height) ^ 1));
        }
        let pairs = level.chunks(2).map(|pair| match pair {
            [left, right] => parent(left, right),
            // A node without a sibling moves up unchanged.
            alone => alone.first().copied().unwrap_or_default(),
        });
        level = pairs.collect();
        height += 1;
    }

    let count = u8::try_from(batch.len()).unwrap_or(u8::MAX);
    let root = level.first().copied().unwrap_or_default();
    let signature = key.sign(&signed_data(&root, count));

    let indices = paths.iter().zip(0_u8..);
    indices
        .zip(batch)
        .map(|((path, index), leaf)| {
            let mut proof = BytesMut::with_capacity(3 + path.len() * 32 + 64);
            proof.put_slice(&[leaf.has_expiry.into(), index, count]);
            path.iter().for_each(|hash| proof.put_slice(hash));
            proof.put_slice(signature.as_bytes());
            proof.freeze()
        })
        .collect()
}

/// Verified roots of a broadcast.
#[derive(Debug, Default)]
pub(crate) struct SignatureVerifier {
    /// Each root with the size of its batch and its signature. A member forwards a proof unchanged, so all of it has to
    /// be valid for a neighbour that lacks the root.
    roots: VecDeque<(Hash, u8, [u8; 64])>,
}

impl SignatureVerifier {
    /// Returns `true` if the publisher has signed a message with this sequence number. `left_ms` is
    /// the remaining time until it expires. `payload` is the payload or, after the expiry, its
    /// hash.
    pub(crate) fn verify(
        &mut self,
        tree: TreeId,
        sequence: u64,
        left_ms: Option<u64>,
        payload: &[u8],
        proof: &Bytes,
    ) -> bool {
        let mut proof = proof.clone();
        let has_expiry = left_ms.is_some();
        let Ok(expiry) = proof.try_get_u8() else { return false };
        let Ok(index) = proof.try_get_u8() else { return false };
        let Ok(count) = proof.try_get_u8() else { return false };
        if expiry != u8::from(has_expiry) {
            return false;
        }

        let leaf = if left_ms == Some(0) {
            let Ok(digest) = Hash::try_from(payload) else { return false };
            Leaf { sequence, has_expiry, digest }
        } else {
            Leaf::new(sequence, has_expiry, payload)
        };
        let Some(root) = root(leaf.hash(tree), index, count, &mut proof) else { return false };

        // `root` has read the path, and left the signature.
        self.is_signed(tree.publisher, root, count, &proof)
    }

    fn is_signed(&mut self, publisher: NodeId, root: Hash, count: u8, signature: &[u8]) -> bool {
        let Ok(signature) = <[u8; 64]>::try_from(signature) else { return false };
        let signed = (root, count, signature);
        if self.roots.contains(&signed) {
            return true;
        }

        let signature = Signature::from_bytes(signature);
        let is_valid = publisher.verify(&signed_data(&root, count), &signature).is_ok();
        if is_valid {
            self.roots.push_back(signed);
            if self.roots.len() > ROOTS_MAX {
                self.roots.pop_front();
            }
        }
        is_valid
    }
}

/// Computes the root from the hash of leaf `index` of `count`. `proof` begins with the path.
fn root(mut hash: Hash, mut index: u8, mut count: u8, proof: &mut Bytes) -> Option<Hash> {
    if index >= count || usize::from(count) > BATCH_MAX {
        return None;
    }

    while count > 1 {
        let has_sibling = index ^ 1 < count;
        if has_sibling {
            let mut other = Hash::default();
            proof.try_copy_to_slice(&mut other).ok()?;
            let is_right = index % 2 == 1;
            hash = if is_right { parent(&other, &hash) } else { parent(&hash, &other) };
        }
        index /= 2;
        count = count.div_ceil(2);
    }
    Some(hash)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use macula_core::identity::{Keypair, digest};

    use super::{BATCH_MAX, Leaf, ROOTS_MAX, SignatureVerifier, sign};
    use crate::proto::broadcast::TreeId;

    fn key(number: u8) -> Keypair {
        Keypair::from_seed([number; 32])
    }

    fn tree() -> TreeId {
        TreeId { publisher: key(1).node_id(), number: 8 }
    }

    /// Creates consecutive messages, every third with an expiry.
    fn batch(from: u64, len: usize) -> Vec<(Leaf, Vec<u8>)> {
        let one = |sequence: u64| {
            let payload = sequence.to_be_bytes().to_vec();
            (Leaf::new(sequence, sequence.is_multiple_of(3), &payload), payload)
        };
        (from..).take(len).map(one).collect()
    }

    fn signed_batch(by: &Keypair, batch: &[(Leaf, Vec<u8>)]) -> Vec<Bytes> {
        sign(by, tree(), &batch.iter().map(|(leaf, _)| *leaf).collect::<Vec<_>>())
    }

    #[test]
    fn batch_signature_verifies_each_message_alone() {
        for len in 1..=BATCH_MAX {
            let batch = batch(5, len);
            let proofs = signed_batch(&key(1), &batch);
            assert_eq!(proofs.len(), len);
            for ((leaf, payload), proof) in batch.iter().zip(&proofs) {
                let left = leaf.has_expiry.then_some(7);
                assert!(SignatureVerifier::default().verify(
                    tree(),
                    leaf.sequence,
                    left,
                    payload,
                    proof
                ));
                let over = SignatureVerifier::default().verify(
                    tree(),
                    leaf.sequence,
                    Some(0),
                    &digest(payload),
                    proof,
                );
                assert_eq!(over, leaf.has_expiry, "{leaf:?}");
            }
        }
    }

    #[test]
    fn batch_signature_rejects_modified_messages() {
        let batch = batch(5, 7);
        let proofs = signed_batch(&key(1), &batch);
        let forged_proofs = signed_batch(&key(2), &batch);
        let other = TreeId { number: 16, ..tree() };
        // Also when its root is known.
        let mut verifier_of_batch = SignatureVerifier::default();
        for ((leaf, payload), proof) in batch.iter().zip(&proofs) {
            let left = leaf.has_expiry.then_some(7);
            assert!(verifier_of_batch.verify(tree(), leaf.sequence, left, payload, proof));
        }
        for (index, (leaf, payload)) in batch.iter().enumerate() {
            let of = (leaf.sequence, leaf.has_expiry.then_some(7));
            for verifier in [&mut SignatureVerifier::default(), &mut verifier_of_batch] {
                let mut verifies = |tree, (sequence, left), payload: &[u8], proof: &Bytes| {
                    verifier.verify(tree, sequence, left, payload, proof)
                };
                let proof = &proofs[index];
                assert!(!verifies(tree(), (leaf.sequence + 1, of.1), payload, proof));
                assert!(!verifies(tree(), of, b"lies", proof));
                assert!(!verifies(tree(), of, payload, &proofs[(index + 1) % 7]));
                assert!(!verifies(other, of, payload, proof));
                assert!(!verifies(tree(), of, payload, &Bytes::new()));
                let has_expiry = if leaf.has_expiry { None } else { Some(7) };
                assert!(!verifies(tree(), (leaf.sequence, has_expiry), payload, proof));
                assert!(!verifies(tree(), of, payload, &forged_proofs[index]));
                for cut in 0..proof.len() {
                    assert!(!verifies(tree(), of, payload, &proof.slice(..cut)));
                }
            }
        }
    }

    #[test]
    fn batch_signature_rejects_batch_beyond_limit() {
        let batch = batch(1, BATCH_MAX + 1);
        let proof = signed_batch(&key(1), &batch).remove(0);
        assert!(!SignatureVerifier::default().verify(tree(), 1, None, &batch[0].1, &proof));
    }

    #[test]
    fn verifier_remembers_limited_number_of_roots() {
        let (mut verifier, key) = (SignatureVerifier::default(), key(1));
        for (count, sequence) in (1..=ROOTS_MAX + 1).zip(1..) {
            let proof = sign(&key, tree(), &[Leaf::new(sequence, false, b"x")]).remove(0);
            assert!(verifier.verify(tree(), sequence, None, b"x", &proof));
            assert_eq!(verifier.roots.len(), count.min(ROOTS_MAX));
        }
    }
}
