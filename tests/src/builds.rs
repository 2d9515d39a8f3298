//! Folders in which cargo has built the running test and its libraries, for tests that call the compiler.
//!
//! Each build of a package has the folder `PROFILE/build/PACKAGE/HASH`, with its files in `out`.

use std::path::{Path, PathBuf};

/// Returns the folder of the build of the running test.
///
/// # Panics
///
/// If the test is not where cargo has built it.
#[must_use]
pub fn own() -> PathBuf {
    std::env::current_exe().unwrap().ancestors().nth(2).unwrap().to_owned()
}

/// Returns the folder of the profile, such as `target/debug`.
///
/// # Panics
///
/// As [`own`].
#[must_use]
pub fn profile() -> PathBuf {
    own().ancestors().nth(3).unwrap().to_owned()
}

/// Returns the folders of all builds in the profile, also those with other features and compilers.
#[must_use]
pub fn all() -> Vec<PathBuf> {
    entries(&profile().join("build")).flat_map(|package| entries(&package)).collect()
}

/// Returns the options with which the compiler finds the dependencies of any library of the profile.
#[must_use]
pub fn search_options() -> Vec<String> {
    let is_library = |file: PathBuf| {
        file.extension().is_some_and(|it| it == "rlib" || it == std::env::consts::DLL_EXTENSION)
    };
    let outputs = all().into_iter().map(|build| build.join("out"));
    let with_libraries = outputs.filter(|output| entries(output).any(is_library));
    with_libraries.map(|output| format!("-Ldependency={}", output.display())).collect()
}

fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    folder.read_dir().into_iter().flatten().flatten().map(|entry| entry.path())
}
