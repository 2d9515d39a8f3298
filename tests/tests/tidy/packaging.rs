//! Rules for the files with which others build, test and install this project.

use std::collections::BTreeSet;

use macula_tests::sources::top;
use proptest::test_runner::{Config, RngSeed};

fn read(path: &str) -> String {
    std::fs::read_to_string(top().join(path)).unwrap()
}

/// Returns the rest of the first line with a beginning.
fn after<'a>(text: &'a str, beginning: &str) -> &'a str {
    let rest = text.lines().find_map(|line| line.strip_prefix(beginning));
    assert!(rest.is_some(), "no line begins with {beginning:?}");
    rest.unwrap()
}

/// Returns the strings in quotation marks.
fn quoted(text: &str) -> impl Iterator<Item = &str> {
    text.split('"').skip(1).step_by(2)
}

/// Returns the name and the version requirement of each dependency of the workspace.
fn requirements(manifest: &str) -> Vec<(&str, &str)> {
    let section = manifest.split_once("[workspace.dependencies]\n").unwrap().1;
    let lines = section.lines().take_while(|line| !line.starts_with('['));
    let dependencies = lines.filter_map(|line| line.split_once(" = "));
    let versions = dependencies.filter_map(|(name, value)| {
        let value = value.split_once("version = ").map_or(value, |(_before, version)| version);
        Some((name, quoted(value).next()?))
    });
    versions.collect()
}

/// Each release of `s2n-quic` requires its own release of the other crates. With one requirement that is not exact, a
/// build without the lock file gets two versions of their traits.
#[test]
fn quic_crates_are_pinned_to_one_release() {
    let manifest = read("Cargo.toml");
    let mut quic = requirements(&manifest);
    quic.retain(|(name, _)| name.starts_with("s2n-"));
    assert!(quic.len() >= 3, "{quic:?}");
    let mut releases = BTreeSet::new();
    for (name, requirement) in quic {
        let is_exact = requirement.starts_with('=') && requirement.split('.').count() == 3;
        assert!(is_exact, "{name} = {requirement:?} is not an exact version");
        // `s2n-quic` 1.x.y belongs to 0.x.y of the others.
        releases.insert(requirement.split_once('.').unwrap().1);
    }
    assert_eq!(releases.len(), 1, "the pins name several releases: {releases:?}");
}

#[test]
fn pinned_crates_have_one_version_in_lock_file() {
    let (manifest, lock) = (read("Cargo.toml"), read("Cargo.lock"));
    for (name, requirement) in requirements(&manifest) {
        let Some(pinned) = requirement.strip_prefix('=') else { continue };
        let package = format!("name = \"{name}\"\nversion = ");
        let locked = lock.split(&package).skip(1).filter_map(|rest| quoted(rest).next());
        assert_eq!(locked.collect::<Vec<_>>(), [pinned], "versions of {name}");
    }
}

#[test]
fn property_tests_have_fixed_seed_under_cargo() {
    // Only cargo sets the variables of `.cargo/config.toml`.
    if std::env::var_os("CARGO").is_some() {
        assert_ne!(Config::default().rng_seed, RngSeed::Random);
    }
}

/// Docker gives a new volume the owner that its folder has in the image before `VOLUME`, or else to root.
#[test]
fn image_gives_its_volume_to_its_user() {
    let dockerfile = read("examples/services/Dockerfile");
    let image = dockerfile.rsplit_once("\nFROM ").unwrap().1;
    let (user, volume) = (after(image, "USER "), after(image, "VOLUME "));
    let id: u32 = user.split(':').next().unwrap().parse().unwrap();
    assert_ne!(id, 0, "the node runs as root");
    let mut before = image.lines().take_while(|line| !line.starts_with("VOLUME "));
    let creates_volume = |line: &str| {
        line.starts_with("COPY ")
            && line.contains(&format!(" --chown={user} "))
            && line.ends_with(&format!(" {volume}"))
    };
    assert!(before.any(creates_volume), "{volume} does not belong to {user}");
    assert!(after(image, "ENV ").contains(&format!("MACULA_HOME={volume} ")), "{image}");
}

#[test]
fn image_is_built_from_whole_workspace_without_builds_and_keys() {
    let (manifest, ignored) = (read("Cargo.toml"), read(".dockerignore"));
    let rules = ignored.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let rules: Vec<&str> = rules.collect();
    let members = quoted(after(&manifest, "members = ")).filter_map(|path| path.split('/').next());
    let needed: BTreeSet<&str> = members.chain(["Cargo.toml", "Cargo.lock"]).collect();
    let copied: BTreeSet<&str> = rules.iter().filter_map(|rule| rule.strip_prefix('!')).collect();
    assert_eq!((rules.first(), copied), (Some(&"*"), needed));
    // The last rule that matches a file decides.
    let last: Vec<_> = rules.iter().rev().take_while(|rule| !rule.starts_with('!')).collect();
    assert!(last.contains(&&"**/target") && last.contains(&&"**/*.key"), "{last:?}");
    let rust = quoted(after(&manifest, "rust-version = ")).next().unwrap();
    let dockerfile = read("examples/services/Dockerfile");
    assert!(after(&dockerfile, "FROM rust:").starts_with(&format!("{rust}-")), "{dockerfile}");
}

/// The project has no public address. An address in a manifest would lead users to another project.
#[test]
fn manifests_name_no_address() {
    let manifest = read("Cargo.toml");
    for member in quoted(after(&manifest, "members = ")).chain(["."]) {
        assert!(!read(&format!("{member}/Cargo.toml")).contains("://"), "{member}/Cargo.toml");
    }
}

/// A registry resolves relative links by the address of the repository.
#[test]
fn readme_of_packages_has_no_links() {
    let manifest = read("Cargo.toml");
    assert!(!read(after(&manifest, "readme = ").trim_matches('"')).contains("]("));
}

/// Returns the files of services and workflows, each with its text.
fn shipped_files() -> Vec<(String, String)> {
    let folders = ["examples/services", ".github/workflows"].into_iter();
    let files = folders.flat_map(|folder| std::fs::read_dir(top().join(folder)).unwrap());
    let paths = files.map(|file| file.unwrap().path().display().to_string());
    paths.map(|path| (path.clone(), read(&path))).collect()
}

#[test]
fn tags_of_images_toolchains_and_actions_agree() {
    let (manifest, files) = (read("Cargo.toml"), shipped_files());
    let tag = |before: &str| {
        let rests = files.iter().flat_map(|(_, text)| text.split(before).skip(1));
        let tags: BTreeSet<_> =
            rests.filter_map(|rest| rest.split([' ', '\n', '"', '-', ',']).next()).collect();
        assert_eq!(tags.len(), 1, "tags after {before:?}: {tags:?}");
        *tags.first().unwrap()
    };
    for (key, places) in [
        ("version = ", &["-t macula:", "/udp macula:", "image: macula:"][..]),
        ("rust-version = ", &[" rust:", "RUSTUP_TOOLCHAIN: \""]),
    ] {
        for before in places {
            assert_eq!(tag(before), after(&manifest, key).trim_matches('"'), "{before}");
        }
    }
    for before in ["busybox:", "actions/checkout@", "ubuntu-", "macos-"] {
        assert_ne!(tag(before), "latest", "{before}");
    }
    // The command needs the glibc of its build.
    let build = tag(&format!("FROM rust:{}-", tag(" rust:")));
    assert_eq!((build, tag("cc-debian")), ("trixie", "13:nonroot"));
}

#[test]
fn shipped_file_names_its_test_or_says_that_it_has_none() {
    for (path, text) in shipped_files() {
        let name = path.rsplit(['/', '\\']).next().unwrap();
        let mut tests = text.split_whitespace().filter(|word| word.ends_with(".rs"));
        let is_tested = tests.any(|test| read(test).contains(name));
        assert!(is_tested || text.contains("has not been run"), "{path}");
    }
}
