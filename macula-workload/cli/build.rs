//! Records the repository and the commit of a build by `cargo install --git`, on which projects of `macula new` depend.
//!
//! Cargo tells a build script neither. It fetches the repository into `git/db/NAME`, and clones the commit from there
//! into `git/checkouts/NAME/COMMIT`. If these files are not as expected, nothing is recorded, and `macula new` uses the
//! folder of the sources. `.github/workflows/release.yml` sets the same two variables itself.
//!
//! The script also records whether it builds a published package, whose projects depend on the published library.

use std::fs::read_to_string;
use std::path::Path;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let package = std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or_default();
    // `cargo package` adds this file.
    if Path::new(&package).join("Cargo.toml.orig").exists() {
        println!("cargo::rustc-env=BUILT_FROM_PACKAGE=1");
    }
    // The package is `macula-workload/cli`.
    let Some(checkout) = Path::new(&package).ancestors().nth(2) else { return };
    if let Some((url, commit)) = url(checkout).zip(commit(checkout)) {
        println!("cargo::rustc-env=BUILT_FROM_GIT_URL={url}");
        println!("cargo::rustc-env=BUILT_FROM_GIT_COMMIT={commit}");
    }
}

/// Returns the URL from which cargo has fetched one of its checkouts. `None` for any other folder.
fn url(checkout: &Path) -> Option<String> {
    let of_repository = checkout.parent()?;
    let checkouts = of_repository.parent().filter(|folder| folder.ends_with("git/checkouts"))?;
    let database = checkouts.with_file_name("db").join(of_repository.file_name()?);
    // A line is `COMMIT\t\tURL`, or ends with `branch 'NAME' of URL` or the like.
    let fetched = read_to_string(database.join("FETCH_HEAD")).ok()?;
    let description = fetched.lines().next()?.rsplit('\t').next()?;
    let url = description.rsplit_once("' of ").map_or(description, |(_reference, url)| url);
    let (scheme, location) = url.split_once("://")?;
    // The program git records the URL without `.git`. Servers accept both forms, and a file system only one.
    if scheme == "file" && !Path::new(location).exists() {
        let is_bare = Path::new(&format!("{location}.git")).exists();
        return Some(if is_bare { format!("{url}.git") } else { url.to_owned() });
    }
    // The user of an HTTP URL may be a token, which belongs neither into the command nor into projects.
    let authority = location.split('/').next()?;
    match authority.rsplit_once('@') {
        Some((user, _host)) if scheme != "ssh" => Some(url.replacen(&format!("{user}@"), "", 1)),
        Some(_) | None => Some(url.to_owned()),
    }
}

/// Returns the commit of a checkout.
fn commit(checkout: &Path) -> Option<String> {
    let git = checkout.join(".git");
    let head = read_to_string(git.join("HEAD")).ok()?;
    let commit = match head.strip_prefix("ref: ") {
        Some(reference) => read_to_string(git.join(reference.trim())).ok()?,
        None => head,
    };
    Some(commit.trim().to_owned())
}
