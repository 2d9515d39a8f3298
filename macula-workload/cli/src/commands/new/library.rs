//! Source of the library on which a new project depends.

use std::fmt::Display;
use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use serde::Serialize;

/// Folder of the library in a checkout.
const LIBRARY: &str = "macula-workload";

/// Location at which cargo finds the library. The fields are those of a dependency.
#[derive(Debug, Clone, Serialize)]
#[serde(untagged)]
pub(super) enum LibrarySource {
    Checkout { path: String },
    Repository { git: String, rev: Option<String> },
    Published { version: &'static str },
}

impl LibrarySource {
    /// Library of this command's version in the registry.
    pub(super) const PUBLISHED: Self = Self::Published { version: env!("CARGO_PKG_VERSION") };

    /// Returns the source from which this command was built. `build.rs` records a repository or a package.
    pub(super) fn of_this_build() -> anyhow::Result<Self> {
        let package = Path::new(env!("CARGO_MANIFEST_DIR"));
        let checkout = package.ancestors().nth(2).unwrap_or(package);
        let commit = option_env!("BUILT_FROM_GIT_COMMIT");
        let is_package = option_env!("BUILT_FROM_PACKAGE").is_some();
        Self::built_from(option_env!("BUILT_FROM_GIT_URL"), commit, checkout, is_package)
    }

    fn built_from(
        url: Option<&str>,
        commit: Option<&str>,
        checkout: &Path,
        is_package: bool,
    ) -> anyhow::Result<Self> {
        match url {
            Some(url) => Self::repository(url, commit),
            None if is_package => Ok(Self::checkout(checkout).unwrap_or(Self::PUBLISHED)),
            // For any other build, the name in the registry may belong to another project.
            None => Self::checkout(checkout).context(
                "cannot find the sources from which this command was built: name them with --path CHECKOUT or --git URL, or use --published",
            ),
        }
    }

    /// Returns the library of a checkout.
    pub(super) fn checkout(checkout: &Path) -> anyhow::Result<Self> {
        let library = checkout.join(LIBRARY);
        if !library.join("Cargo.toml").is_file() {
            bail!(
                "{} is not a checkout of Macula: it has no {LIBRARY}/Cargo.toml",
                checkout.display()
            );
        }

        let library = library.canonicalize().with_context(|| library.display().to_string())?;
        let path = library.to_str().context("the path of the checkout is not valid UTF-8")?;
        Ok(Self::Checkout { path: path.to_owned() })
    }

    /// Returns the library of a Git repository. The repository is not contacted.
    pub(super) fn repository(url: &str, rev: Option<&str>) -> anyhow::Result<Self> {
        let is_url = url.split_once("://").is_some_and(|(scheme, location)| {
            !scheme.is_empty() && !location.is_empty() && !url.contains(char::is_control)
        });
        ensure!(
            is_url,
            "{url:?} is not a URL that cargo accepts: write https://HOST/PATH, ssh://USER@HOST/PATH or file:///PATH, or name a checkout with --path"
        );

        if let Some(rev) = rev {
            let is_illegal = |c: char| c.is_whitespace() || c.is_control();
            ensure!(
                !rev.is_empty() && !rev.contains(is_illegal),
                "{rev:?} is not a commit or a tag"
            );
        }
        Ok(Self::Repository { git: url.to_owned(), rev: rev.map(str::to_owned) })
    }

    /// Returns the source of the gateway that belongs to this library.
    pub(super) fn gateway(&self) -> Self {
        match self {
            Self::Checkout { path } => {
                Self::Checkout { path: Path::new(path).join("gateway").display().to_string() }
            }
            Self::Repository { .. } | Self::Published { .. } => self.clone(),
        }
    }

    /// Returns the fields of the dependency in `Cargo.toml`.
    pub(super) fn to_toml(&self) -> String {
        // A string of JSON is one of TOML, too.
        let field = |name, value: &str| format!("{name} = {}", serde_json::Value::from(value));
        match self {
            Self::Checkout { path } => field("path", path),
            Self::Published { version } => field("version", version),
            Self::Repository { git, rev: None } => field("git", git),
            Self::Repository { git, rev: Some(rev) } => {
                format!("{}, {}", field("git", git), field("rev", rev))
            }
        }
    }
}

impl Display for LibrarySource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Checkout { path } => f.write_str(path),
            Self::Published { version } => write!(f, "version {version}"),
            Self::Repository { git, rev: None } => f.write_str(git),
            Self::Repository { git, rev: Some(rev) } => write!(f, "{git}, revision {rev}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::LibrarySource;

    #[test]
    fn library_of_build_is_recorded_repository_checkout_or_package() {
        let top = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let installed =
            LibrarySource::built_from(Some("file:///srv/macula"), Some("0f4"), &top, false);
        assert_eq!(installed.unwrap().to_toml(), "git = \"file:///srv/macula\", rev = \"0f4\"");
        let path = top.join("macula-workload").canonicalize().unwrap();
        let built = LibrarySource::built_from(None, None, &top, false).unwrap();
        assert_eq!(built.to_toml(), format!("path = {path:?}"));
        let published = LibrarySource::built_from(None, None, &top.join("docs"), true).unwrap();
        assert_eq!(published.to_toml(), format!("version = {:?}", env!("CARGO_PKG_VERSION")));
        let error = LibrarySource::built_from(None, None, &top.join("docs"), false).unwrap_err();
        let error = format!("{error:#}");
        assert!(error.contains("--path CHECKOUT or --git URL"), "{error}");
        assert!(error.contains("is not a checkout of Macula"), "{error}");
    }
}
