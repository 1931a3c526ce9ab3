//! Restores that are killed, repeated or run twice, while their source gets further backups.

use super::interruptions::Paused;
use super::place::{Place, Values};
use super::*;

use quorate::types::ClusterId;

/// A source with two backups, of which the second is not in the place yet.
struct Source {
    cluster: Cluster,
    place: Place,
    first: (String, Values),
    second: (String, Values),
}

impl Source {
    async fn new() -> Source {
        let cluster = Cluster::new();
        let place = Place::new();
        let mut backups = Vec::new();
        for value in ["first", "second"] {
            for key in ["a", "z", value] {
                cluster.store(key, value);
            }
            backups.push((place.create(&cluster, &[]).await.0, values(&cluster)));
        }
        let [first, second] = backups.try_into().unwrap();
        let source = Source { cluster, place, first, second };
        source.hide_second_backup();
        source
    }

    fn hide_second_backup(&self) {
        std::fs::rename(self.place.folder(&self.cluster, &self.second.0), self.place.file("second")).unwrap();
    }

    fn add_second_backup(&self) {
        std::fs::rename(self.place.file("second"), self.place.folder(&self.cluster, &self.second.0)).unwrap();
    }
}

/// A restore needs two writes for it.
fn new_target() -> Cluster {
    let target = Cluster::new();
    target.state().cluster = ClusterId([9; 16]);
    target.split("m");
    target
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Disturbance {
    Kill,
    KillAndBackup,
    SecondRun,
    SecondRunAndBackup,
}

#[tokio::test]
async fn a_restore_stores_one_moment_whatever_happens_at_any_step() {
    use Disturbance::{Kill, KillAndBackup, SecondRun, SecondRunAndBackup};

    let source = Source::new().await;
    let words = ["restore", source.place.path()];
    tokio::time::pause();
    for disturbance in [Kill, KillAndBackup, SecondRun, SecondRunAndBackup] {
        for step in 0.. {
            let target = new_target();
            let Some(first) = Paused::at(step, &target, &words, "").await else { break };
            let has_backup = matches!(disturbance, KillAndBackup | SecondRunAndBackup);
            if has_backup {
                source.add_second_backup();
            }

            let results = if matches!(disturbance, Kill | KillAndBackup) {
                first.kill();
                vec![run_command(&target, &words).await]
            } else {
                vec![run_command(&target, &words).await, first.resume().await]
            };
            let errors: String = results.iter().map(|result| result.err.as_str()).collect();
            let case = format!("{disturbance:?} at step {step}: {errors}");
            let stored = values(&target);
            assert!(stored == source.first.1 || stored == source.second.1, "two moments are mixed; {case}");
            for CommandResult { code, err, .. } in &results {
                assert!(
                    *code == 0 || err.contains("add --again") || err.contains("another restore"),
                    "{case}"
                );
            }

            // No record of these runs holds back a later restore.
            let again = run_command(&target, &[&words[..], &["--again"]].concat()).await;
            assert!(again.code == 0 && !again.err.contains("continuing"), "{case}{}", again.err);
            if has_backup {
                source.hide_second_backup();
            }
        }
    }
}

#[tokio::test]
async fn a_paused_restore_reports_the_keys_that_it_stores_after_a_takeover() {
    let source = Source::new().await;
    source.add_second_backup();
    let Source { place, first, second, .. } = &source;
    tokio::time::pause();

    for step in 0.. {
        let target = new_target();
        let words = ["restore", place.path(), "--backup", &second.0];
        let Some(paused) = Paused::at(step, &target, &words, "").await else { break };
        run_command(&target, &["restore", place.path(), "--backup", &first.0]).await;
        let late = paused.resume().await;

        let stored = values(&target);
        let is_mixed = stored != first.1 && stored != second.1;
        assert!(!is_mixed || late.err.contains("may have stored keys"), "step {step}: {late:?}");
    }
}

#[tokio::test]
async fn another_moment_needs_an_empty_range() {
    let source = Source::new().await;
    source.add_second_backup();
    let Source { place, first, second, .. } = &source;
    tokio::time::pause();
    let interrupted = async || {
        let target = new_target();
        target.state().puts_left = Some(2);
        assert_eq!(place.run(&target, &["restore", "PLACE", "--backup", &first.0]).await.code, 3);
        target.state().puts_left = None;
        target
    };

    let target = interrupted().await;
    for more in [&[][..], &["--backup", &second.0], &["--prefix", "z"]] {
        let refusal = place.refused_by(&target, more, 3).await;
        assert!(refusal.contains(&format!("--backup {}", first.0)), "{refusal}");
    }
    assert_eq!(run_command(&target, &["delete", "--all"]).await.code, 0);
    assert_eq!(place.run(&target, &["restore", "PLACE"]).await.code, 0);
    assert_eq!(values(&target), second.1);

    let target = interrupted().await;
    assert_eq!(place.run(&target, &["restore", "PLACE", "--accept-mixed"]).await.code, 0);
    assert_eq!(values(&target).len(), second.1.len());
}

#[tokio::test]
async fn a_backup_during_a_restore_is_incomplete_and_does_not_hinder_its_repetition() {
    let source = Source::new().await;
    let Source { place, first, .. } = &source;
    let target = new_target();
    target.state().puts_left = Some(2);
    assert_eq!(place.run(&target, &["restore", "PLACE"]).await.code, 3);
    target.state().puts_left = None;

    let created = place.run(&target, &["backup", "create", "PLACE"]).await;
    assert_eq!(created.code, 6, "{}", created.err);

    let repeated = place.run(&target, &["restore", "PLACE"]).await;
    assert_eq!(repeated.code, 0, "{}", repeated.err);
    assert_eq!(values(&target), first.1);
}
