//! A range deletion, an import and a revert have the outcome of one whole run, whatever happens at any of their steps.

use super::interruptions::Paused;
use super::place::{Place, Values};
use super::undo::{jsonl, printed_command, run_words};
use super::*;

use quorate::types::job::JobTag;
use quorate::types::request::Mutation;

/// Each job with the keys that it leaves, in two shards. `FILE`, `BEFORE` and `UNDO` are those of [`Scene`].
const JOBS: [(&str, &str); 5] = [
    ("delete --prefix p/", ""),
    ("import FILE", "a=new b=old n=new x=new"),
    ("import FILE --sync p/ --delete-at-most 1", "a=new n=new x=new"),
    ("revert --prefix p/ --to BEFORE --yes", "a=first g=first x=first"),
    ("revert --prefix p/ --undo UNDO --yes", "a=old b=old g=first x=old"),
];
const INITIAL: &str = "a=old b=old x=old";

/// A cluster with the keys of [`INITIAL`].
struct Scene {
    cluster: Cluster,
    words: Vec<String>,
    input: String,
}

impl Scene {
    fn new(job: &str, place: &Place) -> Scene {
        let cluster = Cluster::new();
        cluster.split("p/m");
        ["p/a", "p/g", "p/x"].into_iter().for_each(|key| cluster.store(key, "first"));
        let before = cluster.state().timestamp.0.to_string();

        let deletion = format!("{before}-0a0a0a0a0a0a");
        cluster.state().change(vec![Mutation::Delete { key: "p/g".into() }]);
        let deleted_at = cluster.state().timestamp;
        cluster.state().tags.insert(deleted_at, JobTag([10; 6]));
        ["p/a", "p/b", "p/x"].into_iter().for_each(|key| cluster.store(key, "old"));

        let input = jsonl(&[("p/a", "new"), ("p/n", "new"), ("p/x", "new")]);
        let file = place.file("input");
        std::fs::write(&file, &input).unwrap();
        let word =
            |word: &str| word.replace("BEFORE", &before).replace("UNDO", &deletion).replace("FILE", &file);
        Scene { cluster, words: job.split(' ').map(word).collect(), input }
    }

    async fn pause(&self, step: usize) -> Option<Paused> {
        Paused::at(step, &self.cluster, &self.words, &self.input).await
    }

    async fn run(&self, more: &[&str]) -> CommandResult {
        run_words(&self.cluster, &self.words, more, &self.input).await
    }

    /// Runs the undo that a job has printed, if there is one.
    async fn undo(&self, printed: &str) {
        if let Some(undo) = printed_command(printed, "to undo") {
            run_words(&self.cluster, &undo, &["--yes"], "").await;
        }
    }

    fn keys(&self) -> String {
        shown(&values(&self.cluster))
    }
}

fn shown(values: &Values) -> String {
    let pairs =
        values.iter().map(|(key, value)| format!("{}={}", key[2..].escape_ascii(), value.escape_ascii()));
    Vec::from_iter(pairs).join(" ")
}

/// Calls `disturb` for each job at each of its steps, with the keys after a whole run and the name of the case.
async fn at_each_step(disturb: impl AsyncFn(Scene, Paused, &str, String)) {
    let place = Place::new();
    for (job, whole) in JOBS {
        for step in 0.. {
            let scene = Scene::new(job, &place);
            let Some(paused) = scene.pause(step).await else {
                assert_eq!(scene.keys(), whole, "{job}");
                break;
            };
            disturb(scene, paused, whole, format!("{job}, step {step}")).await;
        }
    }
}

/// Exits with 0, or names the keys that it has left to another writer.
fn is_whole_or_explained(result: &CommandResult) -> bool {
    result.code == 0
        || result.code == 1 && result.out().contains("skip p/") && result.err.contains("have changed")
}

#[tokio::test]
async fn a_killed_job_has_printed_an_undo_for_all_its_writes() {
    at_each_step(async |scene, paused, _, case| {
        scene.undo(&paused.kill()).await;
        assert_eq!(scene.keys(), INITIAL, "{case}");
    })
    .await;
}

#[tokio::test]
async fn a_killed_job_is_finished_by_its_repetition_and_one_undo_covers_both() {
    at_each_step(async |scene, paused, whole, case| {
        let mut printed = paused.kill();
        let repeated = match printed_command(&printed, "to undo") {
            Some(undo) => scene.run(&["--job", undo.last().unwrap()]).await,
            None => scene.run(&[]).await,
        };
        assert_eq!((repeated.code, scene.keys().as_str()), (0, whole), "{case}: {}", repeated.err);

        printed += &repeated.err;
        scene.undo(&printed).await;
        assert_eq!(scene.keys(), INITIAL, "{case}");
    })
    .await;
}

#[tokio::test]
async fn a_job_that_runs_twice_at_once_has_the_outcome_of_one_run() {
    at_each_step(async |scene, paused, whole, case| {
        let second = scene.run(&[]).await;
        let first = paused.resume().await;
        assert!(second.code == 0 && is_whole_or_explained(&first), "{case}: {first:?} {second:?}");
        assert_eq!(scene.keys(), whole, "{case}");
    })
    .await;
}

#[tokio::test]
async fn a_write_of_a_client_during_a_job_stays_or_is_restored_by_the_undo() {
    at_each_step(async |scene, paused, whole, case| {
        scene.cluster.store("p/x", "client");
        let result = paused.resume().await;
        assert!(is_whole_or_explained(&result), "{case}: {result:?}");

        let mut others = values(&scene.cluster);
        others.retain(|_, value| value != b"client");
        assert!(whole.starts_with(&shown(&others)), "{case}: {}", scene.keys());
        assert!(whole.len() - shown(&others).len() <= " x=first".len(), "{case}: {}", scene.keys());

        scene.undo(&result.err).await;
        assert_eq!(scene.keys(), "a=old b=old x=client", "{case}");
    })
    .await;
}

#[tokio::test]
async fn the_continuation_of_an_import_refuses_an_input_whose_stored_part_has_changed() {
    let place = Place::new();
    let rows = |first, last| jsonl(&[("p/a", first), ("p/n", "new"), ("p/x", last)]);
    for job in ["import FILE --in-flight 1", "import - --in-flight 1"] {
        let scene = Scene::new(job, &place);
        scene.cluster.state().puts_left = Some(2);
        let continuation = printed_command(&scene.run(&[]).await.err, "to continue").unwrap();
        scene.cluster.state().puts_left = None;

        for (input, code, expected) in [
            (rows("other", "other"), 3, "a=new b=old n=new x=old"),
            (String::new(), 3, "a=new b=old n=new x=old"),
            (rows("new", "mended"), 0, "a=new b=old n=new x=mended"),
        ] {
            std::fs::write(place.file("input"), &input).unwrap();
            let result = run_words(&scene.cluster, &continuation, &[], &input).await;
            assert_eq!((result.code, scene.keys().as_str()), (code, expected), "{job}: {}", result.err);
            assert_eq!(
                result.err.contains("has changed since the interrupted import"),
                code == 3,
                "{}",
                result.err
            );
        }
    }
}
