//! Reader of PEM files, whose errors never quote a key.

use std::io::{Error, Result};
use std::path::Path;

use macula_core::text;
use rustls_pki_types::pem::PemObject;

/// Reads the items of one kind in a PEM file.
///
/// # Errors
///
/// An [`Error`] that names the file if it cannot be read, or is not valid PEM.
pub fn read<T: PemObject>(path: &Path) -> Result<Vec<T>> {
    let of_file = |reason: &str| Error::other(format!("{}: {reason}", path.display()));
    let text = text::read_pem(path).map_err(|error| of_file(&error.to_string()))?;

    // The parser's own error quotes the file, which may hold a key.
    let invalid = "the file is not valid PEM: check its line breaks and its END line";
    T::pem_slice_iter(text.as_bytes()).map(|item| item.map_err(|_quote| of_file(invalid))).collect()
}
