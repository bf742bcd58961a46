//! Checks that no server module imports from a higher layer, and that no two folders of a crate
//! import each other.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// The modules of `src/server/lib.rs` and `src/quorate/lib.rs`, from the lowest layer to the
/// highest. docs/internals/code-map.md lists them.
const LAYERS: [&str; 23] = [
    "scheduler",
    "audit",
    "runtime",
    "state",
    "actors",
    "status",
    "tls",
    "auth",
    "socket",
    "member",
    "access",
    "admission",
    "api",
    "peer",
    "bootstrap",
    "assembly",
    "repair",
    "signals",
    "daemon",
    "local_cluster",
    "config_command",
    "completion",
    "cli",
];

/// A name that begins with `crate::` or `super::`, in the code of a module.
struct Import {
    /// The module, from the root of its crate.
    module: Vec<String>,
    /// The path that it names, from the root of the crate.
    path: Vec<String>,
    /// File and line.
    place: String,
}

fn is_crate(folder: &Path) -> bool {
    folder.join("Cargo.toml").exists()
}

/// The source folders of all crates below `folder`.
pub(super) fn crates(folder: &Path, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(folder).expect("a folder") {
        let path = entry.expect("an entry").path();
        if path.is_dir() && !path.ends_with("target") && !path.ends_with("node_modules") {
            if is_crate(&path) {
                found.push(path.clone());
            }
            crates(&path, found);
        }
    }
}

/// The source files below `folder`, without those of other crates.
fn sources(folder: &Path, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(folder).expect("a folder") {
        let path = entry.expect("an entry").path();
        if path.is_dir() && !is_crate(&path) && !path.ends_with("node_modules") {
            sources(&path, found);
        } else if path.extension().is_some_and(|end| end == "rs") {
            found.push(path);
        }
    }
}

/// The module that `file`, a path from the root of its crate, holds.
fn module_of(file: &Path) -> Vec<String> {
    let parts =
        file.iter().filter_map(|part| part.to_str()).map(|part| part.trim_end_matches(".rs"));
    parts.filter(|part| !["mod", "lib", "main"].contains(part)).map(str::to_owned).collect()
}

/// Reads a path, or a group of paths such as `a::{b, c::d}`, from the beginning of `text`. Returns
/// the rest of the text.
fn read_paths<'a>(text: &'a str, base: &[String], found: &mut Vec<Vec<String>>) -> &'a str {
    let end = text.find(|c: char| !(c.is_alphanumeric() || c == '_' || c == ':'));
    let (path, rest) = text.split_at(end.unwrap_or(text.len()));
    let parts = path.split("::").filter(|part| !part.is_empty()).map(str::to_owned);
    let path: Vec<String> = base.iter().cloned().chain(parts).collect();
    let Some(mut group) = rest.strip_prefix('{') else {
        found.push(path);
        return rest;
    };
    loop {
        group = read_paths(group.trim_start(), &path, found);
        let Some(end) = group.find([',', '}']) else { return "" };
        let (item, rest) = group.split_at(end + 1);
        if item.ends_with('}') {
            return rest;
        }
        group = rest;
    }
}

/// The paths that the source of `module` names, each with its line.
fn named(module: &[String], text: &str) -> Vec<(usize, Vec<String>)> {
    let lines = text.lines().map(|line| line.split("//").next().unwrap_or_default());
    let code = lines.collect::<Vec<_>>().join("\n");
    let mut named = Vec::new();
    for (at, word) in code.match_indices("crate::").chain(code.match_indices("super::")) {
        if code[..at].ends_with(|c: char| c.is_alphanumeric() || "_:$".contains(c)) {
            continue;
        }
        let (mut base, mut rest) = (module, &code[at..]);
        while let Some(above) = rest.strip_prefix("super::") {
            // A module of tests inside the file may go up once more.
            base = base.split_last().map_or(&[][..], |(_, above)| above);
            rest = above;
        }
        if word == "crate::" {
            base = &[];
            rest = &rest[word.len()..];
        }
        let mut paths = Vec::new();
        read_paths(rest, base, &mut paths);
        let line = 1 + code[..at].matches('\n').count();
        named.extend(paths.into_iter().map(|path| (line, path)));
    }
    named
}

/// The imports within the crate whose sources are in `src`. Its integration tests and examples are
/// crates of their own.
fn imports(root: &Path, src: &Path) -> Vec<Import> {
    let mut files = Vec::new();
    sources(src, &mut files);
    let mut imports = Vec::new();
    for file in files {
        let module = module_of(file.strip_prefix(src).expect("a file below src"));
        if module.first().is_some_and(|first| ["tests", "examples"].contains(&&**first)) {
            continue;
        }
        let own = file.strip_prefix(root).expect("a file below the root").display();
        let text = fs::read_to_string(&file).expect("a source");
        imports.extend(named(&module, &text).into_iter().map(|(line, path)| {
            let place = format!("{own}:{line}");
            Import { module: module.clone(), path, place }
        }));
    }
    imports
}

#[test]
fn no_import_points_upward() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let layer = |module: &str| LAYERS.iter().position(|layer| *layer == module);
    let mut faults = Vec::new();
    let imports = ["src/quorate", "src/server"].map(|src| imports(root, &root.join(src)));
    let imports: Vec<Import> = imports.into_iter().flatten().collect();
    assert!(imports.len() > 500, "only {} imports", imports.len());
    for Import { module, path, place } in &imports {
        let (Some(own), Some(target)) = (module.first(), path.first()) else { continue };
        match layer(own) {
            None => faults.push(format!("{place}: `{own}` has no layer: add it to LAYERS")),
            Some(height) if layer(target).is_some_and(|layer| layer > height) => {
                faults.push(format!("{place}: `{own}` is below `{target}` and imports it"));
            }
            Some(_) => {}
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

/// The folders of the source `src` in which two paths part, if both go on into a folder there. The
/// file `a.rs` belongs to the folder `a`.
fn part(src: &Path, one: &[String], other: &[String]) -> Option<(PathBuf, PathBuf)> {
    let common = one.iter().zip(other).take_while(|(a, b)| a == b).count();
    let folder = |path: &[String]| {
        let folder: PathBuf = path.get(..=common)?.iter().collect();
        src.join(&folder).is_dir().then_some(folder)
    };
    Some((folder(one)?, folder(other)?))
}

#[test]
fn no_two_folders_import_each_other() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut roots = vec![root.join("src/quorate")];
    ["src", "engines", "tests"].iter().for_each(|folder| crates(&root.join(folder), &mut roots));
    assert!(roots.len() > 20, "only {} crates", roots.len());
    let mut faults = Vec::new();
    for src in roots {
        // The folders that import another folder, with a place.
        let mut folders: BTreeMap<(PathBuf, PathBuf), String> = BTreeMap::new();
        for Import { module, path, place } in imports(root, &src) {
            // An actor's file declares the messages that it takes. So two actors that talk import
            // each other.
            if let Some((from, to)) = part(&src, &module, &path)
                && !from.starts_with("actors")
            {
                folders.entry((from, to)).or_insert(place);
            }
        }
        for ((from, to), place) in &folders {
            if from < to
                && let Some(back) = folders.get(&(to.clone(), from.clone()))
            {
                faults.push(format!("two folders import each other: {place} and {back}"));
            }
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}
