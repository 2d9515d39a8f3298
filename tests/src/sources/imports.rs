//! Imports between the source files of a crate, and cycles among them.

use std::collections::{BTreeMap, BTreeSet};

use super::Source;

/// For each module, the modules that it uses.
pub type Uses = BTreeMap<String, BTreeSet<String>>;

/// Source files of a crate, by the path of their module, such as `crate::transport::lane`.
#[derive(Debug, Default)]
pub struct Crate(BTreeMap<String, Paths>);

/// Paths that a source file names, each from the root of the crate.
#[derive(Debug, Default)]
struct Paths {
    all: BTreeSet<String>,
    /// Paths of `use` items, by the name that each brings into scope.
    imported: BTreeMap<String, String>,
    /// Paths of the macros that the file exports. Rust puts those at the root of the crate.
    macros: BTreeSet<String>,
}

/// Returns the crates by their folders. Their tests are left out.
#[must_use]
pub fn crates(sources: &[Source]) -> BTreeMap<&str, Crate> {
    let mut crates: BTreeMap<&str, Crate> = BTreeMap::new();
    for source in sources.iter().filter(|source| !source.is_test()) {
        let Some((folder, file)) = source.path.split_once("/src/") else { continue };
        let module = match file.trim_end_matches(".rs") {
            "main" => continue,
            "lib" => "crate".to_owned(),
            file => format!("crate::{}", file.replace('/', "::")),
        };
        let paths = Paths::of(&module, source);
        crates.entry(folder).or_default().0.insert(module, paths);
    }
    crates
}

impl Crate {
    /// Returns which files use which. A re-exported item counts for the file that defines it.
    #[must_use]
    pub fn files(&self) -> Uses {
        let used = |module: &String, paths: &Paths| {
            let used = paths.all.iter().filter_map(|path| self.definition(path));
            used.filter(|other| other != module).collect()
        };
        self.0.iter().map(|(module, paths)| (module.clone(), used(module, paths))).collect()
    }

    /// Returns which subsystems use which. A subsystem is a module of the crate's root, with all
    /// modules below it.
    #[must_use]
    pub fn subsystems(&self) -> Uses {
        let subsystem = |path: &str| path.split("::").nth(1).map(str::to_owned);
        let mut uses = Uses::new();
        for (module, paths) in &self.0 {
            let Some(module) = subsystem(module) else { continue };
            let used = paths.all.iter().filter_map(|path| subsystem(path));
            let used: Vec<_> = used.filter(|other| *other != module).collect();
            uses.entry(module).or_default().extend(used);
        }
        uses
    }

    /// Returns the module that defines what a path names, through all re-exports.
    fn definition(&self, path: &str) -> Option<String> {
        let (mut path, mut seen) = (path.to_owned(), BTreeSet::new());
        while seen.insert(path.clone()) {
            if let Some((module, _)) = self.0.iter().find(|(_, paths)| paths.macros.contains(&path))
            {
                return Some(module.clone());
            }
            let (mut module, mut names) = (path.as_str(), Vec::new());
            while !self.0.contains_key(module) {
                let (parent, name) = module.rsplit_once("::")?;
                names.push(name);
                module = parent;
            }
            let imported = &self.0.get(module)?.imported;
            let Some(origin) = names.pop().and_then(|name| imported.get(name)) else {
                return Some(module.to_owned());
            };
            path = names.iter().rfold(origin.clone(), |path, name| format!("{path}::{name}"));
        }
        None
    }
}

impl Paths {
    fn of(module: &str, source: &Source) -> Self {
        let code: String = source.code().map(|(_, line)| format!("{line}\n")).collect();
        // A visibility such as `pub(in crate::transport)` is not an import.
        let code = code.replace("(in crate::", "(in ");
        let mut paths = Self::default();
        for definition in code.split("#[macro_export]\nmacro_rules! ").skip(1) {
            paths.macros.extend(definition.split(' ').next().map(|name| format!("crate::{name}")));
        }
        for statement in code.split(';') {
            let item = statement.rsplit_once("use ").filter(|(before, _)| {
                let line = before.rsplit('\n').next().unwrap_or_default().trim();
                line.is_empty() || line.starts_with("pub")
            });
            let (before, tree) = item.unwrap_or((statement, ""));
            for path in expand(tree) {
                let (path, alias) = path.split_once(" as ").unwrap_or((&path, ""));
                let Some(path) = absolute(module, path, &code) else {
                    // A re-exported crate, as in `pub use ractor`, has no definition here.
                    paths.imported.insert(path.to_owned(), path.to_owned());
                    continue;
                };
                let name = path.rsplit("::").next().filter(|_| alias.is_empty()).unwrap_or(alias);
                paths.imported.insert(name.to_owned(), path.clone());
                paths.all.insert(path);
            }
            let words = before.split(|c: char| !c.is_alphanumeric() && !"_:".contains(c));
            let words = words.filter(|word| {
                ["crate::", "self::", "super::"].iter().any(|start| word.starts_with(start))
            });
            paths.all.extend(words.filter_map(|path| absolute(module, path, &code)));
        }
        paths
    }
}

/// Returns the paths of a `use` tree: `a::b` and `a::c::d` for `a::{b, c::{d}}`.
fn expand(tree: &str) -> Vec<String> {
    let tree = tree.trim();
    let Some((head, group)) = tree.strip_suffix('}').and_then(|tree| tree.split_once('{')) else {
        return vec![tree.to_owned()];
    };
    let mut depth = 0;
    let members = group.split(|c| {
        depth += i32::from(c == '{') - i32::from(c == '}');
        c == ',' && depth == 0
    });
    let members = members.filter(|member| !member.trim().is_empty());
    members.flat_map(expand).map(|path| format!("{head}{path}")).collect()
}

/// Returns a path in a module from the root of the crate. `None` if the path leads to another crate.
fn absolute(module: &str, path: &str, code: &str) -> Option<String> {
    let path = match path.split("::").next()? {
        "crate" => path.to_owned(),
        "self" | "super" => format!("{module}::{path}"),
        child if code.contains(&format!("mod {child};")) => format!("{module}::{path}"),
        _ => return None,
    };
    let mut absolute = Vec::new();
    for name in path.split("::") {
        match name {
            "self" | "" => {}
            "super" => {
                absolute.pop();
            }
            name => absolute.push(name),
        }
    }
    Some(absolute.join("::"))
}

/// Returns the groups of modules that use each other, directly or through other modules.
#[must_use]
pub fn cycles(uses: &Uses) -> BTreeSet<BTreeSet<&str>> {
    let reached: BTreeMap<&str, BTreeSet<&str>> =
        uses.keys().map(|from| (from.as_str(), reachable(uses, from))).collect();
    let mut cycles = BTreeSet::new();
    for (from, others) in &reached {
        let returns = |other: &&str| reached.get(other).is_some_and(|back| back.contains(from));
        cycles.insert(others.iter().copied().filter(returns).collect());
    }
    cycles.remove(&BTreeSet::new());
    cycles
}

/// Returns the modules that a module uses, directly or through other modules.
fn reachable<'a>(uses: &'a Uses, from: &'a str) -> BTreeSet<&'a str> {
    let (mut reached, mut open) = (BTreeSet::new(), vec![from]);
    while let Some(next) = open.pop() {
        let used = uses.get(next).into_iter().flatten().map(String::as_str);
        open.extend(used.filter(|other| reached.insert(*other)));
    }
    reached
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cycles_of(files: [(&str, &str); 4]) -> Vec<String> {
        let sources = files.map(|(name, text)| Source {
            path: format!("planted/src/{name}.rs"),
            text: text.to_owned(),
        });
        let crates = crates(&sources);
        let uses = crates["planted"].files();
        cycles(&uses)
            .iter()
            .map(|cycle| cycle.iter().copied().collect::<Vec<_>>().join(" "))
            .collect()
    }

    #[test]
    fn import_cycles_are_found_through_reexports() {
        let root = ("lib", "mod a;\npub mod b;\n\npub use b::{Old as New, c::{self, C}};");
        let a = ("a", "#[cfg(test)]\nmod tests;\n\nfn f(_: crate::New) {}");
        let b = ("b", "pub mod c;\n\npub use self::c::Old;");
        assert_eq!(
            cycles_of([root, a, b, ("b/c", "use super::super::a;\n\npub struct Old;")]),
            ["crate::a crate::b::c"]
        );
        assert_eq!(
            cycles_of([root, a, b, ("b/c", "pub(in crate::a) struct Old;")]),
            Vec::<String>::new()
        );
    }
}
