//! Bounds of ranges of keys.

/// Returns a key that is greater than all keys with a prefix, and less than all later ones.
pub(crate) fn end_of(prefix: &str) -> String {
    let mut end = prefix.to_owned();
    while let Some(last) = end.pop() {
        if let Some(next) = (last..=char::MAX).nth(1) {
            end.push(next);
            break;
        }
    }
    end
}

/// Returns the first possible key after this one. No key has the character U+0000, which some stores refuse.
pub(crate) fn after(key: &str) -> String {
    format!("{key}\u{1}")
}
