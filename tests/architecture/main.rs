//! Architecture tests: allowed dependencies between crates, APIs forbidden in deterministic crates, and
//! source conventions. Each rule is a function from text to violations, with unit tests that show on small
//! synthetic inputs that it can fail.
//!
//! An exception is a comment `architecture: allows WHAT, because WHY` on the line or the line above,
//! WHAT being the word or path that the violation names.

mod cycles;
mod dependencies;
mod determinism;
mod documents;
mod fuzzing;
mod memcpy;
mod messages;
mod modules;
mod profiles;
mod release;
mod remedies;
mod scan;
mod text;
mod workspace;

use workspace::Workspace;

/// A violation of a rule, and its location.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Violation {
    file: String,
    /// Line number, starting at 1, or 0 if the violation is not on a single line.
    line: usize,
    what: String,
}

impl Violation {
    fn new(file: &str, line: usize, what: impl Into<String>) -> Self {
        Self { file: file.to_owned(), line, what: what.into() }
    }
}

/// Asserts that there are no violations, and lists all of them otherwise.
fn assert_no_violations(mut violations: Vec<Violation>) {
    violations.sort();
    let lines: Vec<String> = (violations.iter())
        .map(|violation| format!("{}:{}: {}", violation.file, violation.line, violation.what))
        .collect();
    assert!(violations.is_empty(), "{} violations:\n{}", lines.len(), lines.join("\n"));
}

#[test]
fn crates_have_only_allowed_dependencies() {
    assert_no_violations(dependencies::check(&Workspace::load().packages));
}

#[test]
fn top_level_modules_form_no_import_cycle() {
    let workspace = Workspace::load();
    let files = workspace.rust_texts();
    let is_crate = |root: &&String| root.ends_with("src/lib.rs") || root.ends_with("src/main.rs");
    let roots = workspace.targets.iter().filter(is_crate);
    assert_no_violations(roots.flat_map(|root| cycles::check(root, &files)).collect());
}

#[test]
fn modules_of_the_control_service_form_no_import_cycle() {
    let files = Workspace::load().rust_texts();
    assert_no_violations(cycles::check("cluster/control/src/service/mod.rs", &files));
}

#[test]
fn modules_of_a_lane_form_no_import_cycle() {
    let files = Workspace::load().rust_texts();
    assert_no_violations(cycles::check("dataplane/engine/src/lane/mod.rs", &files));
}

#[test]
fn release_build_has_no_planted_bugs_and_no_simulator() {
    assert_no_violations(release::check(&release::PACKAGES));
}

#[test]
fn release_build_optimises_the_whole_data_path() {
    assert_no_violations(profiles::check(include_str!("../../Cargo.toml"), &Workspace::load().packages));
}

#[test]
fn every_crate_has_the_lints_of_the_workspace() {
    let workspace = Workspace::load();
    assert_no_violations(workspace.packages.iter().flat_map(dependencies::check_lints).collect());
}

#[test]
fn deterministic_crates_touch_no_clock_socket_file_thread_or_hash_map() {
    let workspace = Workspace::load();
    let sources = workspace.sources().filter(|source| determinism::is_deterministic(&source.path));
    assert_no_violations(sources.flat_map(|source| determinism::check(&source.path, &source.text)).collect());
}

#[test]
fn host_data_copies_are_counted() {
    let workspace = Workspace::load();
    let covered: Vec<_> = workspace.sources().filter(|source| memcpy::is_covered(&source.path)).collect();
    for prefix in memcpy::DATA_PATH {
        assert!(
            covered.iter().any(|source| source.path.starts_with(prefix)),
            "no file matches the prefix {prefix}"
        );
    }
    assert_no_violations(
        covered.iter().flat_map(|source| memcpy::check(&source.path, &source.text)).collect(),
    );
}

#[test]
fn no_code_depends_on_the_wording_of_a_message() {
    let files = &Workspace::load().files;
    assert_no_violations(files.iter().flat_map(|file| messages::check(&file.path, &file.text)).collect());
}

#[test]
fn unsafe_code_is_confined_to_two_crates() {
    let workspace = Workspace::load();
    let sources = workspace.sources().filter(|source| !text::may_be_unsafe(&source.path));
    assert_no_violations(sources.flat_map(|source| text::check_unsafe(&source.path, &source.text)).collect());
}

#[test]
fn sources_are_ascii_short_and_finished() {
    let workspace = Workspace::load();
    let check = |file: &workspace::File| {
        let mut found = text::check_ascii(&file.path, &file.text);
        if file.is_rust() {
            found.extend(text::check_length(&file.path, &file.text));
            found.extend(text::check_unfinished(&file.path, &file.text));
        }
        found
    };
    assert_no_violations(workspace.files.iter().flat_map(check).collect());
}

#[test]
fn source_folders_have_at_most_25_files() {
    assert_no_violations(text::check_folder_sizes(&Workspace::load().names_under("")));
}

#[test]
fn every_source_file_is_reached_from_a_target() {
    let workspace = Workspace::load();
    assert_no_violations(modules::check(&workspace.targets, &workspace.rust_texts()));
}

#[test]
fn every_remedy_has_a_test() {
    let workspace = Workspace::load();
    let sources = workspace.files.iter().filter(|file| file.is_rust() && file.text.contains("await_remedy"));
    let followed: Vec<_> = sources.flat_map(|file| remedies::followed(&file.text)).collect();
    assert_no_violations(remedies::check(ashlar_api::codes::all(), &followed));
}

#[test]
fn every_test_is_in_a_tested_target() {
    let workspace = Workspace::load();
    assert_no_violations(modules::check_tests_run(&workspace.tested_targets, &workspace.rust_texts()));
}

#[test]
fn every_fuzz_target_is_listed_and_has_a_corpus() {
    let workspace = Workspace::load();
    let mut found = Vec::new();
    for manifest in workspace.fuzz_manifests() {
        let folder = manifest.path.trim_end_matches("Cargo.toml");
        let names = workspace.names_under(folder);
        found.extend(fuzzing::check(&manifest.path, &manifest.text, &names));
    }
    assert_no_violations(found);
}

#[test]
fn every_documented_failure_names_its_tests() {
    let (workspace, path) = (Workspace::load(), "docs/failures.md");
    let page = workspace.files.iter().find(|file| file.path == path).expect("the chapter exists");
    let is_test = |name: &str| {
        let definition = format!("#[test]\nfn {name}()");
        workspace.files.iter().any(|file| file.text.contains(&definition))
    };
    assert_no_violations(documents::check_named_tests(path, &page.text, is_test));
}

#[test]
fn every_resource_that_projects_share_names_its_tests() {
    let (workspace, path) = (Workspace::load(), "docs/security/threat-model.md");
    let page = workspace.files.iter().find(|file| file.path == path).expect("the chapter exists");
    let (_, section) = page.text.split_once("## What projects share").expect("the section exists");
    let is_test = |name: &str| workspace.sources().any(|file| file.text.contains(&format!("fn {name}() {{")));
    assert_no_violations(documents::check_named_tests(path, section, is_test));
}

#[test]
fn links_and_paths_in_documents_exist() {
    let workspace = Workspace::load();
    let pages = workspace.files.iter().filter(|file| file.path.ends_with(".md"));
    let pages = pages.map(|file| (file.path.as_str(), file.text.as_str())).collect();
    assert_no_violations(documents::check(&pages, &workspace.names_under("")));
}
