//! Rules for the layout of the sources: which module may use which, which files have no side effects, where an
//! external library may be named, and that every file states its purpose. Each violation names file, line and remedy.

#![allow(clippy::unwrap_used)]

use std::path::Path;

use crate::sources::{Source, Word, expand_imports, mark_modules, read_tree, split_words};

/// External libraries, or types with side effects, and the only paths that may name them.
struct Home {
    names: &'static [&'static str],
    paths: &'static [&'static str],
}

/// The paths end in `/` for a folder.
const HOMES: &[Home] = &[
    Home { names: &["openraft"], paths: &["src/cluster/raft/"] },
    Home { names: &["lsm_tree"], paths: &["src/storage/engine/fjall/"] },
    Home { names: &["sled", "libc"], paths: &["src/storage/engine/sled.rs", "src/storage/engine/sled/"] },
    Home {
        names: &["tonic", "tonic_health", "tonic_reflection", "tonic_types", "prost", "prost_types"],
        paths: &["src/api/wire/", "src/server/ports/"],
    },
    Home { names: &["http_body"], paths: &["src/server/ports/"] },
    Home {
        names: &[
            "rustls",
            "tokio_rustls",
            "rustls_native_certs",
            "webpki_roots",
            "x509_parser",
            "http_body_util",
        ],
        paths: &["src/api/wire/tls/", "src/api/wire/http_client.rs"],
    },
    Home {
        names: &["hyper_util"],
        paths: &[
            "src/api/wire/tls/",
            "src/api/wire/http_client.rs",
            "src/api/wire/sockets.rs",
            "src/server/ports/http_api/",
        ],
    },
    Home {
        names: &["ring"],
        paths: &["src/tools/backup/s3/signature.rs", "src/tools/backup/keys.rs", "src/tools/backup/file.rs"],
    },
    Home { names: &["argon2"], paths: &["src/base/types/password.rs"] },
    Home { names: &["rcgen"], paths: &["src/tools/commands/security/cert/"] },
    Home { names: &["tikv_jemalloc_sys"], paths: &["src/cli/allocator.rs"] },
    Home { names: &["socket2"], paths: &["src/server/ports/accept.rs"] },
    Home { names: &["bincode"], paths: &["src/base/codec/"] },
    Home {
        names: &["axum"],
        paths: &[
            "src/server/ports/monitoring/",
            "src/server/ports/etcd_json/",
            "src/server/ports/http_api/",
            "src/tools/commands/copies/backup_run/metrics.rs",
        ],
    },
    Home { names: &["SystemTime"], paths: &["src/base/env/clock.rs"] },
    Home { names: &["rand"], paths: &["src/base/env/rng.rs"] },
];

/// Words that a pure file must not contain: tasks, clocks, randomness.
const IMPURE_WORDS: &[&str] = &[
    "tokio",
    "async",
    "await",
    "spawn",
    "spawn_blocking",
    "spawn_local",
    "block_on",
    "Instant",
    "SystemTime",
    "rand",
    "now_v7",
    "new_v4",
];

/// Modules of the standard library with side effects.
const IMPURE_PATHS: &[&str] = &["fs", "net", "thread", "process", "env"];

/// Plain values in these modules.
const VALUES: &[&str] =
    &["IpAddr", "Ipv4Addr", "Ipv6Addr", "SocketAddr", "SocketAddrV4", "SocketAddrV6", "AddrParseError"];

/// The only file that parses durations. Others may format them.
const DURATION_HOME: &str = "src/base/types/duration.rs";

/// The fields that the log adds to a JSON line, beside those of the event.
const LOG_LINE_FIELDS: &[&str] = &["timestamp", "level", "message", "target", "span", "spans"];

const UNSAFE_HOMES: &[&str] =
    &["src/storage/engine/sled.rs", "src/cli/allocator.rs", "src/cli/host_names.rs"];

/// Besides the packages, the folders in which a module uses only the modules that are declared above it.
const ORDERED: &[&str] = &[
    "src/cluster/node",
    "src/server/access",
    "src/server/health",
    "src/server/admission",
    "src/server/memory",
    "src/server/diagnostics",
    "src/server/request",
    "src/server/readiness",
    "src/server/keys",
    "src/server/start",
    "src/tools/commands",
];

#[test]
fn the_sources_follow_the_layout_rules() {
    let complaints = complaints(&read_tree(Path::new(env!("CARGO_MANIFEST_DIR"))));
    assert!(complaints.is_empty(), "{} broken rules:\n{}", complaints.len(), complaints.join("\n"));
}

#[test]
fn tools_and_tests_use_a_cluster_only_as_clients() {
    for package in ["client", "tools", "testkit"] {
        let manifest = std::fs::read_to_string(format!("src/{package}/Cargo.toml")).unwrap();
        for inner in ["quorate-storage", "quorate-cluster", "quorate-server"] {
            assert!(!manifest.contains(inner), "src/{package} must not depend on {inner}");
        }
    }
}

fn complaints(sources: &[Source]) -> Vec<String> {
    let mut found = Vec::new();
    for source in sources {
        states_its_purpose(source, &mut found);
        let code = Code::of(source);
        code.unfinished(&mut found);
        if !source.path.starts_with("src/") {
            continue;
        }
        // An example is a program, not a module of its package.
        if !lies_in(&source.path, "src/client/examples/") {
            code.uses_only_what_is_above(sources, &mut found);
        }
        code.names_libraries_in_one_place(&mut found);
        code.parses_no_durations(&mut found);
        code.logs_each_field_once(&mut found);
        if doc_of(&source.text).contains("Pure") {
            code.without_tests().is_pure(&mut found);
        }
        unsafe_only_at_home(source, &code.unsafe_allowed(), &mut found);
    }
    found
}

/// The words of the file that declares the modules of a folder, and its path.
fn declarations(sources: &[Source], folder: &str) -> Option<(Vec<Word>, String)> {
    let file = if ORDERED.contains(&folder) { "mod.rs" } else { "lib.rs" };
    let source = sources.iter().find(|source| source.path == format!("{folder}/{file}"))?;
    Some((Code::of(source).words, source.path.clone()))
}

/// The position of a `mod` line.
fn rank(words: &[Word], module: &str) -> Option<usize> {
    words.windows(2).position(|pair| pair[0].text == "mod" && pair[1].text == module)
}

/// The leading `//!` lines.
fn doc_of(text: &str) -> String {
    let lines = text.lines().take_while(|line| line.starts_with("//!"));
    lines.collect::<Vec<_>>().join("\n").replace("\n//! ", " ")
}

fn states_its_purpose(source: &Source, found: &mut Vec<String>) {
    let first = source.text.lines().next().unwrap_or_default();
    if first.trim_start_matches("//!").trim().is_empty() || !first.starts_with("//!") {
        found.push(format!(
            "{}:1: the first line must be `//!` and state the purpose of the file",
            source.path
        ));
    }
}

fn unsafe_only_at_home(source: &Source, allowed: &[String], found: &mut Vec<String>) {
    if !UNSAFE_HOMES.contains(&source.path.as_str()) {
        let homes = UNSAFE_HOMES.join(" and ");
        found.extend(allowed.iter().map(|at| format!("{at}: `allow(unsafe_code)` belongs only in {homes}")));
    } else if allowed.len() != 1 {
        found.push(format!(
            "`allow(unsafe_code)` must stand once in {}; it stands at: [{}]",
            source.path,
            allowed.join(", ")
        ));
    }
}

struct Code<'a> {
    path: &'a str,
    words: Vec<Word>,
}

impl<'a> Code<'a> {
    fn of(source: &'a Source) -> Code<'a> {
        let mut words = expand_imports(&split_words(&source.text));
        mark_modules(&mut words);
        Code { path: &source.path, words }
    }

    fn without_tests(&self) -> Code<'a> {
        Code { path: self.path, words: self.words.iter().filter(|word| !word.test).cloned().collect() }
    }

    /// The text of the word `offset` places after the `index`th, empty beyond the ends.
    fn at(&self, index: usize, offset: isize) -> &str {
        index.checked_add_signed(offset).and_then(|other| self.words.get(other)).map_or("", |word| &word.text)
    }

    fn location(&self, word: &Word) -> String {
        format!("{}:{}", self.path, word.line)
    }

    /// The folder of the file's package, and its module path there: `types`, `key` for `src/base/types/key.rs`.
    fn module(&self, sources: &[Source]) -> (String, Vec<&str>) {
        let mut parts: Vec<&str> = self.path.trim_end_matches(".rs").split('/').skip(1).collect();
        let package = format!("src/{}", parts[0]);
        let is_package = declarations(sources, &package).is_some();
        parts.retain(|part| !["mod", "lib", "main"].contains(part));
        if is_package { (package, parts.split_off(1)) } else { ("src".to_owned(), parts) }
    }

    /// The path from the root of the package that begins at a word `crate` or `super`.
    fn path_at<'b>(&'b self, index: usize, own: &[&'b str]) -> Option<Vec<&'b str>> {
        let word = &self.words[index];
        if !["crate", "super"].contains(&word.text.as_str()) || self.at(index, -1) == "::" {
            return None;
        }
        let further = (1..).take_while(|step| self.at(index, 2 * step - 1) == "::");
        let further: Vec<&str> = further.map(|step| self.at(index, 2 * step)).collect();
        let ups = 1 + further.iter().take_while(|part| **part == "super").count();
        let kept =
            if word.text == "crate" { 0 } else { own.len().saturating_sub(ups.checked_sub(word.inside)?) };
        Some([&own[..kept], &further[ups - 1..]].concat())
    }

    fn uses_only_what_is_above(&self, sources: &[Source], found: &mut Vec<String>) {
        let (package, own) = self.module(sources);
        let (Some(first), Some((root, file))) = (own.first(), declarations(sources, &package)) else {
            return;
        };
        if rank(&root, first).is_none() {
            return found.push(format!("{}:1: {file} does not declare `{first}`", self.path));
        }
        for (index, word) in self.words.iter().enumerate() {
            let Some(path) = self.path_at(index, &own) else { continue };
            let Some(depth) = own.iter().zip(&path).position(|(own, used)| own != used) else { continue };
            let (user, used, location) = (own[depth], path[depth], self.location(word));
            if depth == 0 && rank(&root, used).is_none() {
                found.push(format!(
                    "{location}: `crate::{used}` is no module of {file}; name the module, so that its place can be checked"
                ));
            }
            let folder = [&[package.as_str()], &own[..depth]].concat().join("/");
            let Some((declared, file)) = declarations(sources, &folder) else { continue };
            if rank(&declared, used) > rank(&declared, user) {
                found.push(format!("{location}: `{user}` uses `{used}`, which {file} declares below it"));
            }
        }
    }

    /// Whether the file has a module of ours with this name, which hides a library: it declares the
    /// module, or imports it.
    fn declares(&self, name: &str) -> bool {
        let named = self.words.iter().enumerate();
        let mut named = named.filter(|(_, word)| word.text == name);
        named.any(|(index, _)| {
            let imported = self.at(index, -1) == "::" && self.at(index, 1) == ";";
            imported || ["mod", "as"].contains(&self.at(index, -1))
        })
    }

    /// Whether the word begins a path (`name::..`) or is used by itself (`use name`).
    fn begins_path(&self, index: usize) -> bool {
        if self.at(index, -1) == "::" {
            return false;
        }
        let used = self.at(index, -1) == "use" || self.at(index, -1) == "crate";
        self.at(index, 1) == "::" || used
    }

    fn names_libraries_in_one_place(&self, found: &mut Vec<String>) {
        for (index, word) in self.words.iter().enumerate() {
            let Some(home) = HOMES.iter().find(|home| home.names.contains(&word.text.as_str())) else {
                continue;
            };
            // A type is meant wherever it stands; a library only where a path begins.
            let is_type = word.text.starts_with(char::is_uppercase);
            if !is_type && (!self.begins_path(index) || self.declares(&word.text)) {
                continue;
            }
            if !home.paths.iter().any(|home_path| lies_in(self.path, home_path)) {
                found.push(format!(
                    "{}: `{}` may be named only in {}",
                    self.location(word),
                    word.text,
                    home.paths.join(" and "),
                ));
            }
        }
    }

    fn is_pure(&self, found: &mut Vec<String>) {
        for (index, word) in self.words.iter().enumerate() {
            let path = word.text == "std" && self.at(index, 1) == "::";
            let acting_path =
                path && IMPURE_PATHS.contains(&self.at(index, 2)) && !VALUES.contains(&self.at(index, 4));
            if acting_path {
                found.push(format!(
                    "{}: the file is documented as pure and names `std::{}`",
                    self.location(word),
                    self.at(index, 2)
                ));
            }
            if IMPURE_WORDS.contains(&word.text.as_str()) {
                found.push(format!(
                    "{}: the file is documented as pure and names `{}`",
                    self.location(word),
                    word.text
                ));
            }
        }
    }

    fn parses_no_durations(&self, found: &mut Vec<String>) {
        for (index, word) in self.words.iter().enumerate() {
            let parses =
                word.text == "humantime" && ["parse_duration", "Duration"].contains(&self.at(index, 2));
            if parses && self.path != DURATION_HOME {
                found.push(format!(
                    "{}: durations may be parsed only in {DURATION_HOME}",
                    self.location(word)
                ));
            }
        }
    }

    fn logs_each_field_once(&self, found: &mut Vec<String>) {
        for (index, word) in self.words.iter().enumerate() {
            let is_level = ["error", "warn", "info", "debug", "trace"].contains(&word.text.as_str());
            if !is_level || self.at(index, 1) != "!" || self.at(index, 2) != "(" {
                continue;
            }

            let fields = event_fields(&self.words[index + 3..]);
            for (position, field) in fields.iter().enumerate() {
                if LOG_LINE_FIELDS.contains(&field.as_str()) || fields[..position].contains(field) {
                    found.push(format!(
                        "{}: the log line has `{field}` twice; rename this field",
                        self.location(word)
                    ));
                }
            }
        }
    }

    fn unfinished(&self, found: &mut Vec<String>) {
        for (index, word) in self.words.iter().enumerate() {
            let unfinished = ["todo", "unimplemented"].contains(&word.text.as_str());
            if unfinished && self.at(index, 1) == "!" {
                found.push(format!("{}: `{}!` is not finished work", self.location(word), word.text));
            }
        }
    }

    fn unsafe_allowed(&self) -> Vec<String> {
        let words = self.words.iter().enumerate();
        words
            .filter(|(index, word)| {
                word.text == "unsafe_code" && ["allow", "expect", "warn"].contains(&self.at(*index, -2))
            })
            .map(|(_, word)| self.location(word))
            .collect()
    }
}

/// The names of the fields of a log event. `words` begins with the first argument of its macro.
fn event_fields(words: &[Word]) -> Vec<String> {
    let mut arguments = vec![String::new()];
    let mut depth = 0;
    for word in words {
        match word.text.as_str() {
            ")" if depth == 0 => break,
            "," if depth == 0 => arguments.push(String::new()),
            "(" | "[" | "{" => depth += 1,
            ")" | "]" | "}" => depth -= 1,
            text => arguments.last_mut().unwrap().push_str(text),
        }
    }

    // The message is a literal, so it has no words. Its own arguments follow it.
    let fields = arguments.iter().take_while(|argument| !argument.is_empty());
    fields.map(|field| field.split('=').next().unwrap().trim_start_matches(['%', '?']).to_owned()).collect()
}

fn lies_in(path: &str, home_path: &str) -> bool {
    path == home_path || (home_path.ends_with('/') && path.starts_with(home_path))
}

mod bad_sources {
    use super::{Source, complaints};

    const LIB: &str = "//! The map.\npub mod low;\npub mod base;\npub mod storage;\npub mod high;\n";

    /// The violations in one file of a crate with four modules.
    fn check(path: &str, text: &str) -> Vec<String> {
        let sources = [("src/lib.rs", LIB), (path, text)]
            .map(|(path, text)| Source { path: path.to_owned(), text: text.to_owned() });
        complaints(&sources)
    }

    #[track_caller]
    fn refused(path: &str, body: &str, words: &str) {
        let said = check(path, &format!("//! A file.\n{body}\n"));
        assert_eq!(said.len(), 1, "{body}: {said:?}");
        assert!(said[0].contains(words), "{body}: {said:?}");
        assert!(said[0].starts_with(path) || words.contains("once"), "{said:?}");
    }

    #[track_caller]
    fn accepted(path: &str, body: &str) {
        let said = check(path, &format!("//! A file.\n{body}\n"));
        assert!(said.is_empty(), "{body}: {said:?}");
    }

    #[test]
    fn a_module_uses_only_modules_above_it() {
        accepted("src/high/a.rs", "use crate::low::X;\nuse crate::high::b::Y;");
        refused("src/low.rs", "use crate::high::X;", "src/low.rs:2: `low` uses `high`");
        refused("src/low/deep/a.rs", "fn f() { crate::high::f() }", "declares below");
        refused("src/low.rs", "use super::high::X;", "declares below");
        refused("src/low/mod.rs", "use super::high::X;", "declares below");
        refused("src/low/a.rs", "use super::super::high::X;", "declares below");
        accepted("src/low/a.rs", "use super::high::X;");
        accepted("src/low.rs", "mod tests { use super::high; }");
        refused("src/low.rs", "mod tests { use super::super::high; }", "declares below");
        refused("src/low.rs", "use crate::Helper;", "no module of src/lib.rs");
        refused("src/other.rs", "fn f() {}", "does not declare `other`");
        accepted("src/client/examples/other.rs", "fn main() {}");
        accepted("src/low.rs", "// crate::high\nconst A: &str = \"crate::high\"; /* crate::high */");
        accepted("src/low.rs", "fn f<'a>(x: &'a str) { x.find('\"'); } // \" crate::high");
    }

    #[test]
    fn a_module_of_the_node_uses_only_those_above_it() {
        let lib = ("src/cluster/lib.rs", "//! The map.\npub mod node;\n");
        let node = ("src/cluster/node/mod.rs", "//! The node.\npub mod first;\npub mod second;\n");
        let check = |file| {
            let sources = [lib, node, file];
            complaints(&sources.map(|(path, text)| Source { path: path.to_owned(), text: text.to_owned() }))
        };
        assert!(
            check((
                "src/cluster/node/second/a.rs",
                "//! A file.\nuse crate::node::first::X;\nuse quorate_base::env::Y;"
            ))
            .is_empty()
        );
        let complaints = check(("src/cluster/node/first/a.rs", "//! A file.\nuse crate::node::second::X;"));
        assert_eq!(complaints.len(), 1, "{complaints:?}");
        let complaints = check(("src/cluster/node/first.rs", "//! A file.\nuse crate::node::second::X;"));
        assert_eq!(complaints.len(), 1, "{complaints:?}");
    }

    #[test]
    fn each_item_of_a_grouped_import_is_checked() {
        refused("src/low.rs", "use crate::{low, high};", "declares below");
        refused("src/low.rs", "use crate::{low::{X, Y},\n high};", "src/low.rs:2:");
        refused("src/high.rs", "//! Pure.\nuse std::{fmt, fs};", "names `std::fs`");
        accepted("src/high.rs", "//! Pure.\nuse std::net::{IpAddr, SocketAddr};");
    }

    #[test]
    fn a_pure_file_has_no_side_effects() {
        for act in [
            "use tokio::sync::mpsc;",
            "async fn f() {}",
            "fn f() { x.spawn(y); }",
            "use std::fs::File;",
            "fn f() { std::net::lookup(); }",
            "use std::time::Instant;",
            "fn f() { Uuid::now_v7(); }",
        ] {
            refused("src/high.rs", &format!("//! Pure.\n{act}"), "documented as pure");
            accepted("src/high.rs", act);
        }
        accepted("src/high.rs", "//! Pure.\nuse std::net::SocketAddr;");
        refused(
            "src/high.rs",
            "//! It is\n//! Pure, over two lines.\nuse tokio::sync::mpsc;",
            "documented as pure",
        );
        accepted("src/high.rs", "//! Pure.\n#[cfg(test)]\nmod tests { async fn f() {} }");
        refused("src/high.rs", "//! Pure.\nmod inner { async fn f() {} }", "names `async`");
    }

    #[test]
    fn an_external_library_is_named_in_one_place() {
        for (name, home) in [
            ("openraft", "src/cluster/raft/"),
            ("sled", "src/storage/engine/sled.rs"),
            ("libc", "src/storage/engine/sled.rs"),
            ("tonic", "src/api/wire/ and src/server/ports/"),
            ("bincode", "src/base/codec/"),
            ("axum", "src/server/ports/monitoring/"),
            ("rand", "src/base/env/rng.rs"),
        ] {
            refused("src/high.rs", &format!("use {name}::X;"), home);
            refused("src/high.rs", &format!("fn f() {{ {name}::f(); }}"), home);
            accepted("src/high.rs", &format!("mod {name};\nuse {name}::X;"));
            accepted("src/high.rs", &format!("use crate::low::{name};\nfn f() {{ {name}::f(); }}"));
        }
        refused("src/high.rs", "use std::time::SystemTime;", "src/base/env/clock.rs");
        accepted("src/base/env/clock.rs", "use std::time::SystemTime;");
        accepted("src/base/env/rng.rs", "use rand::Rng;");
        refused("src/storage/engine/memory.rs", "use sled::Db;", "src/storage/engine/sled.rs");
    }

    #[test]
    fn unsafe_code_is_allowed_once_in_each_of_its_homes() {
        accepted("src/storage/engine/sled.rs", "#[allow(unsafe_code)]\nfn f() {}");
        refused("src/storage/engine/sled.rs", "fn f() {}", "must stand once");
        refused(
            "src/storage/engine/sled.rs",
            "#[allow(unsafe_code)]\nfn f() {}\n#[allow(unsafe_code)]\nfn g() {}",
            "must stand once",
        );
        refused("src/high.rs", "#![allow(unsafe_code)]", "belongs only in");
    }

    #[test]
    fn a_log_line_has_each_field_once() {
        refused("src/high.rs", r#"fn f() { info!(level, "raised"); }"#, "`level` twice");
        refused("src/high.rs", r#"fn f() { warn!(a = f(b, c), %target, "moved"); }"#, "`target` twice");
        refused("src/high.rs", r#"fn f() { debug!(?shard, shard = 7, "split"); }"#, "`shard` twice");
        accepted("src/high.rs", r#"fn f() { info!(target: "audit", new = f(a, level), "is {}", level); }"#);
    }

    #[test]
    fn every_file_states_its_purpose_and_is_finished() {
        assert_eq!(check("src/high.rs", "use std::fs;\n").len(), 1);
        assert_eq!(check("tests/a.rs", "//!\n").len(), 1);
        refused("tests/a.rs", "fn f() { todo!() }", "not finished");
        refused("src/high.rs", "fn f() { unimplemented!(\"x\") }", "not finished");
        accepted("src/high.rs", "fn todo() {}");
    }
}
