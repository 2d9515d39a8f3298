//! `macula new`: a cargo project with a program for the mesh, its test, and a node to run it on.

mod library;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use macula_core::{escape, text};

use super::client::ensure;
use super::report::listing;
use super::{CommandFailure, init, print, print_json, print_stderr};
use crate::os;
use library::LibrarySource;

/// Folder of the project's node.
const NODE: &str = "node";

const MANIFEST: &str = include_str!("../../templates/project/manifest.toml");
const GITIGNORE: &str = include_str!("../../templates/project/gitignore");

/// Heading in [`MANIFEST`], which a template replaces to add dependencies.
const DEPENDENCIES: &str = "[dependencies]";

/// End of the manifest of a project inside another workspace. Cargo refuses a package there that is neither a member nor a workspace.
const OWN_WORKSPACE: &str = "
# This project is a workspace of its own. To make it a member of the one around it, remove this table, and move the profiles there.
[workspace]
";

/// Kind of project.
struct ProjectTemplate {
    /// Paths of the files, each with its text.
    files: &'static [(&'static str, &'static str)],
    /// Paths of the main files, each with its purpose.
    purposes: &'static [(&'static str, &'static str)],
    /// Replacement of [`DEPENDENCIES`], in which `SOURCE` is that of the gateway.
    dependencies: &'static str,
}

const PLAIN: ProjectTemplate = ProjectTemplate {
    files: &[
        ("Cargo.toml", MANIFEST),
        ("README.md", include_str!("../../templates/project/README.md")),
        (".gitignore", GITIGNORE),
        ("src/lib.rs", include_str!("../../templates/project/lib.rs")),
        ("src/main.rs", include_str!("../../templates/project/main.rs")),
        ("tests/mesh.rs", include_str!("../../templates/project/mesh.rs")),
    ],
    purposes: &[
        ("src/lib.rs", "the program: supervised workers, an actor, and two procedures"),
        ("src/main.rs", "runs the program on a node"),
        ("tests/mesh.rs", "tests the program on two nodes in one process"),
    ],
    dependencies: DEPENDENCIES,
};

const WEB: ProjectTemplate = ProjectTemplate {
    files: &[
        ("Cargo.toml", MANIFEST),
        ("README.md", include_str!("../../templates/web/README.md")),
        (".gitignore", GITIGNORE),
        ("src/lib.rs", include_str!("../../templates/web/lib.rs")),
        ("src/guests.rs", include_str!("../../templates/web/guests.rs")),
        ("src/page.html", include_str!("../../templates/web/page.html")),
        ("src/main.rs", include_str!("../../templates/web/main.rs")),
        ("tests/mesh.rs", include_str!("../../templates/web/mesh.rs")),
    ],
    purposes: &[
        ("src/lib.rs", "the program: an entity and its gateway"),
        ("src/guests.rs", "signs visitors in as guests"),
        ("src/page.html", "calls the entity, and shows it live"),
        ("src/main.rs", "serves the page at http://127.0.0.1:8080"),
        ("tests/mesh.rs", "tests the entity on three nodes in one process"),
    ],
    dependencies: include_str!("../../templates/web/dependencies.toml"),
};

const REACT: ProjectTemplate = ProjectTemplate {
    files: &[
        ("Cargo.toml", MANIFEST),
        ("README.md", include_str!("../../templates/react/README.md")),
        (".gitignore", GITIGNORE),
        ("src/lib.rs", include_str!("../../templates/react/lib.rs")),
        ("src/main.rs", include_str!("../../templates/web/main.rs")),
        ("tests/mesh.rs", include_str!("../../templates/web/mesh.rs")),
        ("web/.gitignore", include_str!("../../templates/react/web/gitignore")),
        ("web/package.json", include_str!("../../templates/react/web/package.json")),
        ("web/setup.js", include_str!("../../templates/react/web/setup.js")),
        ("web/tsconfig.json", include_str!("../../templates/react/web/tsconfig.json")),
        ("web/vite.config.ts", include_str!("../../templates/react/web/vite.config.ts")),
        ("web/index.html", include_str!("../../templates/react/web/index.html")),
        ("web/src/api.d.ts", include_str!("../../templates/react/web/src/api.d.ts")),
        ("web/src/App.tsx", include_str!("../../templates/react/web/src/App.tsx")),
        ("web/src/macula.ts", include_str!("../../templates/react/web/src/macula.ts")),
        ("web/src/main.tsx", include_str!("../../templates/react/web/src/main.tsx")),
        ("web/src/style.css", include_str!("../../templates/react/web/src/style.css")),
    ],
    purposes: &[
        ("src/lib.rs", "the program: an entity, a job and their gateway"),
        ("src/main.rs", "serves the gateway at http://127.0.0.1:8080"),
        ("web", "the page: start it there with `npm run setup` and `npm run dev`"),
        ("tests/mesh.rs", "tests the entity on three nodes in one process"),
    ],
    dependencies: include_str!("../../templates/react/dependencies.toml"),
};

/// Names of crates and types that the project uses, names of cargo's own folders, and the keywords of Rust.
const RESERVED: &str = "alloc core macula_workload serde std test tokio tracing \
    LocalMesh Node Result User Wall \
    build deps examples incremental \
    Self abstract as async await become box break const continue crate do dyn else enum extern false final fn for gen if \
    impl in let loop macro match mod move mut override priv pub ref return self static struct super trait true try type \
    typeof unsafe unsized use virtual where while yield";

#[derive(Debug, clap::Args)]
pub(super) struct NewArgs {
    /// Folder to create. Its name is the name of the project.
    #[arg(value_name = "NAME")]
    folder: PathBuf,
    /// Create a program for browsers instead: an entity, a gateway and a page.
    #[arg(long)]
    web: bool,
    /// With --web, write the page with React, TypeScript and Vite.
    #[arg(long, requires = "web")]
    react: bool,
    /// Use the library of this checkout of Macula. Default: the checkout, the commit or the published version from which
    /// this command was built.
    #[arg(long, value_name = "CHECKOUT")]
    path: Option<PathBuf>,
    /// Use the library of this Git repository of Macula, such as `file:///srv/macula`.
    #[arg(long, value_name = "URL", conflicts_with = "path")]
    git: Option<String>,
    /// Commit or tag in the repository of --git. Default: the head of its default branch.
    #[arg(long, value_name = "REV", requires = "git", conflicts_with = "path")]
    rev: Option<String>,
    /// Use the library of this command's version from cargo's registry.
    #[arg(long, conflicts_with_all = ["path", "git", "rev"])]
    published: bool,
    /// Print one JSON object.
    #[arg(long)]
    json: bool,
}

pub(super) fn run(args: &NewArgs) -> Result<(), CommandFailure> {
    let template = match args {
        NewArgs { react: true, .. } => &REACT,
        NewArgs { web: true, .. } => &WEB,
        _ => &PLAIN,
    };
    let name = project_name(&args.folder, template).map_err(CommandFailure::Usage)?;
    let source = match (&args.path, &args.git) {
        (Some(checkout), _) => LibrarySource::checkout(checkout),
        (None, Some(url)) => LibrarySource::repository(url, args.rev.as_deref()),
        (None, None) if args.published => Ok(LibrarySource::PUBLISHED),
        (None, None) => LibrarySource::of_this_build(),
    };
    let source = source.map_err(CommandFailure::Usage)?;

    let exists = format!("nothing was created: {} exists", args.folder.display());
    ensure(args.folder.symlink_metadata().is_err(), exists)?;
    if let Err(error) = create(&args.folder, name, &source, template) {
        // The folder did not exist before.
        drop(std::fs::remove_dir_all(&args.folder));
        return Err(CommandFailure::Runtime(error.context("nothing was created")));
    }

    if args.json {
        let files: Vec<PathBuf> =
            template.files.iter().map(|(path, _)| args.folder.join(path)).collect();
        print_json(&serde_json::json!({
            "name": name, "directory": args.folder, "files": files, "node": args.folder.join(NODE),
            "library": source,
        }))?;
    } else {
        let dependency = format!("depends on Macula at {source}");
        let mut details = vec![("Cargo.toml", dependency.as_str())];
        details.extend(template.purposes);
        details.push((NODE, "a node to run it on, the first one of a new realm"));
        let verdict = format!("created the project {name} in {}", args.folder.display());
        print(&listing(&verdict, &details))?;
    }

    let folder = escape::shell_path(&args.folder);
    print_stderr(&escape::line(&format!("continue with: cd {folder} && cargo test && cargo run")));
    Ok(())
}

/// Returns the name of the project in a folder: a name that cargo accepts for a package.
fn project_name<'a>(folder: &'a Path, template: &ProjectTemplate) -> anyhow::Result<&'a str> {
    let Some(name) = folder.file_name() else {
        bail!("{:?} names no new folder: use one such as `words`", folder.display().to_string());
    };

    let name = name.to_str().unwrap_or_default();
    let is_legal = |c: char| c.is_ascii_alphanumeric() || ['-', '_'].contains(&c);
    if !name.starts_with(|c: char| c.is_ascii_alphabetic()) || !name.chars().all(is_legal) {
        bail!(
            "{name:?} is not a name for a cargo project: use a letter, and then letters, digits, - and _"
        );
    }

    let added = template.dependencies.lines().filter_map(|line| line.split(' ').next());
    if RESERVED.split(' ').chain(added).any(|word| crate_name(word) == crate_name(name)) {
        bail!("{name:?} has a meaning of its own in a cargo project: use another name");
    }

    if os::is_device_name(name) {
        bail!("{name:?} is the name of a device on this system: use another name");
    }
    Ok(name)
}

/// Returns the name of a package in Rust code.
fn crate_name(name: &str) -> String {
    name.replace('-', "_")
}

/// Replaces the placeholders of a template. A name or a source may contain a placeholder, which stays.
fn fill(template: &str, name: &str, source: &str) -> String {
    let with_crate = |part: &str| part.replace("project_name", &crate_name(name));
    let with_name =
        |part: &str| part.split("PROJECT").map(with_crate).collect::<Vec<_>>().join(name);
    template.split("SOURCE").map(with_name).collect::<Vec<_>>().join(source)
}

/// Writes the files of a project and its node.
fn create(
    folder: &Path,
    name: &str,
    source: &LibrarySource,
    template: &ProjectTemplate,
) -> anyhow::Result<()> {
    std::fs::create_dir_all(folder).with_context(|| folder.display().to_string())?;

    let dependencies = fill(template.dependencies.trim_end(), name, &source.gateway().to_toml());
    for (path, text) in template.files {
        let mut text = fill(text, name, &source.to_toml()).replacen(DEPENDENCIES, &dependencies, 1);
        if *path == "Cargo.toml" && is_inside_workspace(folder) {
            text.push_str(OWN_WORKSPACE);
        }

        let path = folder.join(path);
        let parent = path.parent().unwrap_or(folder);
        let written = std::fs::create_dir_all(parent).and_then(|()| std::fs::write(&path, text));
        written.with_context(|| path.display().to_string())?;
    }
    init::create_founder(&folder.join(NODE), None)
}

/// Returns true if a folder above this one has the manifest of a workspace.
fn is_inside_workspace(folder: &Path) -> bool {
    // A relative path lacks some ancestors, and one with `..` has wrong ones.
    let Ok(folder) = folder.canonicalize() else { return false };

    folder.ancestors().skip(1).any(|above| {
        let manifest = std::fs::read_to_string(above.join("Cargo.toml")).unwrap_or_default();
        let mut lines = text::unmarked(&manifest).lines().map(str::trim_start);
        lines.any(|line| line.starts_with("[workspace"))
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::{PLAIN, REACT, WEB, crate_name, project_name};

    #[test]
    fn project_is_named_after_its_folder() {
        let name =
            |folder| project_name(Path::new(folder), &PLAIN).map_err(|error| error.to_string());
        assert_eq!(name("work/word-count"), Ok("word-count"));
        assert_eq!(crate_name("word-count"), "word_count");
        for bad in ["", "7words", "a b", "wörter", "..", "tokio", "macula-workload", "async"] {
            assert!(name(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn name_is_neither_keyword_nor_folder_of_cargo() {
        for name in ["try", "while", "Self", "yield", "build", "examples"] {
            assert!(project_name(name.as_ref(), &PLAIN).is_err(), "{name}");
        }
    }

    #[test]
    fn current_folder_is_refused_with_advice() {
        let error = project_name(".".as_ref(), &PLAIN).unwrap_err();
        assert_eq!(error.to_string(), "\".\" names no new folder: use one such as `words`");
    }

    /// In Rust, an import hides a crate of the same name.
    #[test]
    fn no_import_of_template_hides_the_project() {
        for template in [&PLAIN, &WEB, &REACT] {
            let users = template.files.iter().filter(|(_, text)| text.contains("project_name::"));
            let imports = users.flat_map(|(_, text)| text.lines());
            for import in imports.filter(|line| line.starts_with("use ")) {
                let (_path, names) = import.rsplit_once("::").unwrap();
                for name in names.trim_matches(['{', '}', ';']).split(", ") {
                    assert_ne!(name, "*", "{import}");
                    assert!(project_name(name.as_ref(), template).is_err(), "{import}");
                }
            }
        }
    }

    #[test]
    fn placeholder_in_name_or_source_stays() {
        let filled = super::fill("PROJECT project_name SOURCE", "a-SOURCE-PROJECT", "/PROJECT");
        assert_eq!(filled, "a-SOURCE-PROJECT a_SOURCE_PROJECT /PROJECT");
    }
}
