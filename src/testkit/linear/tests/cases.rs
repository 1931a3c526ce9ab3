//! Linearizable histories and histories with a known violation. Pure.

use crate::linear::tests::text_format::history;
use crate::linear::{CheckResult, Options, check, check_followers};

fn result(text: &str) -> CheckResult {
    check(&history(text), &Options::default())
}

#[track_caller]
fn linearizable(text: &str) {
    let result = result(text);
    assert!(matches!(result, CheckResult::Linearizable(_)), "{text}\n{result}");
}

/// Checks that the smallest set of requests without an order consists of these lines, counted from 1.
#[track_caller]
fn violated(text: &str, lines: &[usize]) {
    let CheckResult::Violated(violation) = result(text) else {
        panic!("no violation found: {text}");
    };
    let all = history(text);
    let first = violation.unordered.first().unwrap_or_else(|| panic!("{violation}"));
    let found = first.requests.iter().map(|request| {
        let at = all.iter().position(|observed| observed == request);
        at.expect("a part is made of requests") + 1
    });
    let mut found: Vec<usize> = found.collect();
    found.sort_unstable();
    assert_eq!(found, lines, "{text}\n{violation}");
}

/// Checks that there is a contradiction with these words.
#[track_caller]
fn contradicts(text: &str, expected: &str) {
    let CheckResult::Violated(violation) = result(text) else {
        panic!("no violation found: {text}");
    };
    let message = violation.contradictions.iter().any(|message| message.contains(expected));
    assert!(message, "{text}\n{violation}");
}

#[test]
fn a_read_returns_the_last_write_that_ended_before_it() {
    linearizable(
        "1 0-10 put a=x → 5
           1 20-30 get a → x@5
           2 25-60 put a=y → 6
           1 40-50 get a → x@5
           3 41-51 get a → y@6
           1 70-80 get a → y@6",
    );
    linearizable("1 0-10 get a → none");
}

#[test]
fn a_stale_read_is_detected() {
    violated(
        "1 0-10 put a=x → 5
         2 5-15 put b=x → 9
         1 20-30 put a=y → 6
         2 22-35 get b → x@9
         2 40-50 get a → x@5",
        &[1, 3, 5],
    );
}

#[test]
fn a_read_returns_nothing_older_than_the_read_before_it() {
    violated(
        "1 0-10 put a=x → 5
         1 20-90 put a=y → 6
         2 30-40 get a → y@6
         3 50-60 get a → x@5",
        &[1, 2, 3, 4],
    );
    linearizable(
        "1 0-10 put a=x → 5
           1 20-90 put a=y → 6
           2 30-52 get a → y@6
           3 50-60 get a → x@5",
    );
}

#[test]
fn a_lost_acknowledged_write_is_detected() {
    violated(
        "1 0-10 put a=x → 5
           2 20-30 get a → none",
        &[1, 2],
    );
    violated(
        "1 0-10 put a=x → 5
           1 20-30 delete a → 6 deleted 1
           1 40-50 put a=y → 7
           2 60-70 get a → none",
        &[2, 3, 4],
    );
}

#[test]
fn a_lost_update_is_detected() {
    violated(
        "1 0-10 put a=0 → 5
           1 20-30 put a=1 if a@5 → 6
           2 20-35 put a=1 if a@5 → 7",
        &[1, 2, 3],
    );
    violated(
        "1 0-10 put a=0 → 5
           1 20-30 put a=1 if a=0 → 6
           2 20-35 put a=1 if a=0 → 7",
        &[1, 2, 3],
    );
    linearizable(
        "1 0-10 put a=0 → 5
           1 20-30 put a=1 if a@5 → 6
           2 20-35 put a=1 if a@5 → failed 0 at 6
           2 40-50 put a=2 if a@6 → 7",
    );
}

#[test]
fn a_write_that_is_applied_twice_is_detected() {
    violated(
        "1 0-10 put a=x → 5
           1 20-30 put a=y → 6
           2 40-50 get a → y@6
           2 60-70 get a → x@5",
        &[1, 2, 4],
    );
    // Also if the second application has another version, or if the version of the write is unknown.
    violated(
        "1 0-10 put a=x → 5
           1 20-30 put a=y → 6
           2 60-70 get a → x@7",
        &[1, 3],
    );
    violated(
        "1 0-10 put a=x → ?
           1 20-30 get a → x@5
           1 40-50 put a=y → 6
           2 60-70 get a → x@7",
        &[1, 2, 4],
    );
}

#[test]
fn an_unknown_write_may_take_effect_late_or_never() {
    linearizable(
        "1 0-10 put a=x → 5
           2 12-20 put a=y → ?
           1 30-40 get a → x@5
           1 50-60 get a → y@7
           1 70-80 get a → y@7",
    );
    linearizable(
        "1 0-10 put a=x → 5
           2 12-20 put a=y → ?
           1 30-40 get a → x@5",
    );
    linearizable(
        "2 12-20 delete a → ?
           1 15-20 put a=x → 5
           1 30-40 get a → x@5
           1 50-60 get a → none
           1 70-80 put a=y if a@0 → 9",
    );
}

#[test]
fn an_unknown_write_takes_effect_at_most_once_and_after_its_start() {
    violated(
        "1 0-10 put a=x → 5
           2 12-20 put a=y → ?
           1 30-40 get a → y@7
           1 50-60 put a=z → 8
           1 70-80 get a → y@9",
        &[2, 3, 5],
    );
    violated(
        "2 12-20 delete a → ?
           1 25-28 put a=x → 5
           1 30-40 get a → none
           1 45-50 put a=z → 8
           1 70-80 get a → none",
        &[1, 2, 3, 4, 5],
    );
    contradicts(
        "1 0-10 get a → x@5
               2 12-20 put a=x → ?",
        "written only later",
    );
}

#[test]
fn an_unknown_write_has_one_version() {
    violated(
        "2 12-20 put a=y b=y → ?
           1 30-40 get a → y@7
           1 50-60 get b → y@8",
        &[1, 2, 3],
    );
    violated(
        "2 0-20 put a=y b=y → ?
           1 30-40 get a → y@7
           1 45-48 put b=z → 8
           1 50-60 get b → y@7",
        &[1, 2, 3, 4],
    );
}

#[test]
fn a_rejected_write_must_not_take_effect() {
    contradicts(
        "1 0-10 put a=x → refused
               1 20-30 get a → x@5",
        "did not take effect",
    );
    linearizable(
        "1 0-10 put a=x → refused
           1 20-30 get a → none",
    );
    linearizable(
        "1 0-10 put a=x → refused
           2 0-10 put a=x → ?
           1 20-30 get a → x@5",
    );
}

#[test]
fn a_failed_condition_is_checked_like_a_read() {
    linearizable(
        "1 0-10 put a=x → 5
           1 20-30 put a=y if a@4 → failed 0 at 5
           1 40-50 put a=y if a@5 a=y → failed 1 at 5
           1 60-70 put a=y if b → failed 0 at 0",
    );
    violated(
        "1 0-10 put a=x → 5
           1 20-30 put a=y if a=x → failed 0 at 5",
        &[1, 2],
    );
    contradicts(
        "1 0-10 put a=x → 5
               1 20-30 put a=y if a@5 → failed 0 at 5",
        "the condition held",
    );
    contradicts(
        "1 0-10 put a=x → 5
               1 20-30 put a=y if a → failed 0 at 5",
        "the condition held",
    );
    // The conditions before the failed one held.
    violated(
        "1 0-10 put a=x → 5
           1 11-12 put b=x → 6
           1 20-30 put a=y if a=z b@5 → failed 1 at 6",
        &[3],
    );
    violated(
        "1 0-10 put a=x → 5
           1 11-18 put a=z → 6
           1 20-30 put a=y if a@7 → failed 0 at 5",
        &[1, 2, 3],
    );
}

#[test]
fn conditions_reveal_an_unknown_write() {
    linearizable(
        "1 0-10 put a=x → ?
           1 20-30 put a=y if a → 7",
    );
    violated("1 20-30 put a=y if a → 7", &[1]);
    linearizable(
        "1 0-10 put a=x → ?
           1 20-30 put a=y if a@3 → failed 0 at 6",
    );
    linearizable(
        "1 0-10 put a=x → ?
           1 20-30 put a=y if a=x → 7
           1 40-50 get a → y@7",
    );
    linearizable(
        "1 0-10 put a=x → 5
           1 11-12 put a=y if a=x → ?
           2 13-14 put a=z if a=y → ?
           1 20-30 get a → z@9",
    );
    violated(
        "1 0-10 put a=x → 5
           1 11-12 put a=y if a=w → ?
           2 13-14 put a=z if a=y → ?
           1 20-30 get a → z@9",
        &[2, 3, 4],
    );
}

#[test]
fn a_delete_reports_whether_the_key_existed() {
    linearizable(
        "1 0-10 delete a → 0
           1 20-30 put a=x → 5
           1 40-50 delete a → 6 deleted 1
           1 60-70 delete a → 0",
    );
    violated(
        "1 20-30 put a=x → 5
           1 40-50 delete a → 0",
        &[1, 2],
    );
    violated(
        "1 20-30 put a=x → 5
           1 40-50 delete a → 6 deleted 1
           2 40-50 delete a → 7 deleted 1",
        &[1, 2, 3],
    );
}

#[test]
fn a_multi_key_write_is_atomic() {
    linearizable(
        "1 0-10 put a=x b=x → 5
           2 20-30 scan a..c → a=x@5 b=x@5",
    );
    violated(
        "1 0-50 put a=x b=x → 5
           2 20-30 scan a..c → a=x@5",
        &[1, 2],
    );
    violated(
        "1 0-10 put a=x b=x → 5
           1 20-50 put a=y b=y → 6
           2 21-31 scan a..c → a=y@6 b=x@5",
        &[1, 2, 3],
    );
    violated(
        "1 0-10 put a=x b=x → 5
           1 20-50 put a=y b=y → 6
           2 21-31 get a → y@6
           2 32-40 get b → x@5",
        &[1, 2, 3, 4],
    );
    linearizable(
        "1 0-10 put a=x b=x → 5
           1 20-50 put a=y b=y → 6
           2 21-33 get a → y@6
           2 32-40 get b → x@5",
    );
}

#[test]
fn a_scan_returns_all_existing_keys_and_no_others() {
    violated(
        "1 0-10 put a=x → 5
           1 12-15 put b=x → 6
           2 20-30 scan a..d → b=x@6",
        &[1, 3],
    );
    linearizable(
        "1 0-10 put a=x → 5
           1 12-15 put b=x → 6
           2 20-30 scan a..d → a=x@5 to b",
    );
    contradicts("2 20-30 scan a..d → b=x@6", "never written");
    contradicts(
        "1 0-10 put e=x → 6
               2 20-30 scan a..d → e=x@6",
        "outside of the covered range",
    );
    contradicts(
        "1 0-10 put a=x → 6
               1 0-10 put b=x → 7
               2 20-30 limit 1 scan a..d → a=x@6 b=x@7",
        "more entries",
    );
    contradicts(
        "1 0-10 put a=x → 6
               1 0-10 put b=x → 7
               2 20-30 scan a..d → b=x@7 a=x@6",
        "out of order",
    );
    linearizable(
        "1 0-10 put a=x → 6
           1 0-10 put b=x → 7
           2 20-30 reverse scan a..d → b=x@7 a=x@6",
    );
}

#[test]
fn two_scans_observe_two_writes_in_the_same_order() {
    violated(
        "1 0-90 put a=x → 5
           2 0-90 put b=x → 6
           3 10-80 scan a..c → a=x@5
           4 10-80 scan a..c → b=x@6",
        &[1, 2, 3, 4],
    );
    linearizable(
        "1 0-90 put a=x → 5
           2 0-90 put b=x → 6
           3 10-80 scan a..c → nothing
           4 10-80 scan a..c → b=x@6
           3 81-85 scan a..c → a=x@5 b=x@6",
    );
}

#[test]
fn a_range_delete_deletes_exactly_what_it_reports() {
    linearizable(
        "1 0-10 put a=x b=x c=x → 5
           1 20-30 clear a..z limit 2 → 6 deleted 2 resume c
           1 40-50 scan a..z → c=x@5
           1 60-70 clear c..z → 7 deleted 1
           1 80-90 clear a..z → 0",
    );
    violated(
        "1 0-10 put a=x b=x c=x → 5
           1 20-30 clear a..z → 6 deleted 2",
        &[1, 2],
    );
    violated(
        "1 0-10 put a=x b=x → 5
           1 20-30 clear a..z → 6 deleted 2
           1 40-50 get b → x@5",
        &[1, 2, 3],
    );
    contradicts(
        "1 0-10 put a=x b=x c=x → 5
               1 20-30 clear a..z limit 2 → 6 deleted 3",
        "more keys deleted",
    );
}

#[test]
fn an_unknown_range_delete_deletes_a_prefix_of_the_keys() {
    let removed = |scan: &str| {
        format!(
            "1 0-10 put a=x b=x c=x → 5
             2 20-30 clear a..z limit 2 → ?
             1 40-50 scan a..z → {scan}"
        )
    };
    linearizable(&removed("a=x@5 b=x@5 c=x@5"));
    linearizable(&removed("b=x@5 c=x@5"));
    linearizable(&removed("c=x@5"));
    violated(&removed("a=x@5 c=x@5"), &[1, 2, 3]);
    violated(&removed("nothing"), &[1, 2, 3]);
}

#[test]
fn an_unknown_delete_lets_an_unknown_range_delete_reach_a_further_key() {
    let removed = |key: &str| {
        format!(
            "1 0-10 put a=x b=x c=x → 5
             2 20-30 delete a → ?
             3 20-30 clear a..z limit 1 → ?
             1 40-50 get {key} → none"
        )
    };
    linearizable(&removed("b"));
    has_no_order(&removed("c"));
}

#[test]
fn falling_versions_are_a_contradiction_but_do_not_prevent_an_order() {
    // Two concurrent writes, ordered differently than their versions: an order exists, but there is a
    // contradiction.
    let text = "1 0-10 put a=x → 6
                2 0-10 put a=y → 5
                1 20-30 get a → y@5";
    let CheckResult::Violated(violation) = result(text) else {
        panic!("no violation found: {text}");
    };
    assert_eq!((violation.unordered_parts, violation.contradictions.len()), (0, 1), "{violation}");
    contradicts(
        "1 0-10 put a=x → 6
               2 12-20 put a=y → 5",
        "do not rise",
    );
    contradicts(
        "1 0-10 put a=x → 6
               2 0-20 put a=y → 6",
        "two writes reported the same version",
    );
    contradicts(
        "1 0-10 put a=x → 6
               2 20-30 get a → x@7",
        "differs from the one reported",
    );
}

#[test]
fn attempts_with_the_same_request_id_count_as_one_write() {
    linearizable(
        "1 0-10 #7 put a=x → ?
           2 20-30 get a → x@5
           1 40-50 #7 put a=x → 5",
    );
    linearizable(
        "1 0-10 #7 put a=x → 5
           1 40-50 #7 put a=x → 5",
    );
    contradicts(
        "1 0-10 #7 put a=x → 5
               1 40-50 #7 put a=x → 6",
        "two outcomes",
    );
    contradicts(
        "1 0-10 #7 put a=x → ?
               1 40-50 #7 put a=y → 6",
        "two different writes",
    );
}

#[test]
fn a_counter_that_is_incremented_twice_is_detected() {
    linearizable(
        "1 0-10 put n=1 if n@0 → 5
           1 20-30 put n=2 if n@5 → ?
           1 40-50 put n=2 if n@5 → failed 0 at 6
           1 60-70 get n → 2@6",
    );
    violated(
        "1 0-10 put n=1 if n@0 → 5
           1 20-30 put n=2 if n@5 → ?
           1 40-50 get n → 2@6
           1 60-70 get n → 2@7",
        &[2, 3, 4],
    );
}

#[test]
fn followers_may_be_behind_but_return_only_written_values() {
    let found = |text: &str| check_followers(&history(text));
    let late = "1 0-10 put a=x → 5
                1 20-30 put a=y → 6
                2 40-50 follower get a → y@6
                2 60-70 follower get a → x@5
                2 80-90 follower get a → none";
    assert_eq!(found(late), Vec::<String>::new());
    linearizable(late);
    assert_eq!(found("2 0-10 follower get a → x@5").len(), 1);
    let early = "2 0-10 follower get a → x@5
                 1 20-30 put a=x → 5";
    assert_eq!(found(early).len(), 1);
    let other_version = "1 0-10 put a=x → 5
                         2 20-30 follower get a → x@6";
    assert_eq!(found(other_version).len(), 1);
    let torn = "1 0-10 put a=x b=x → 5
                1 20-30 put a=y b=y → 6
                2 40-50 follower scan a..c → a=y@6 b=x@5";
    assert_eq!(found(torn).len(), 1);
    contradicts(torn, "only a part of a write");
}

/// Checks that there is no order, although no answers contradict each other.
#[track_caller]
fn has_no_order(text: &str) {
    let CheckResult::Violated(violation) = result(text) else {
        panic!("no violation found: {text}");
    };
    assert_eq!((violation.unordered_parts, violation.contradictions.len()), (1, 0), "{text}\n{violation}");
}

#[test]
fn a_phantom_is_detected() {
    let text = "1 0-10 put a=x if a..d → 5
                2 0-10 put b=y if a..d → 6";
    violated(text, &[1, 2]);
    assert!(result(text).to_string().contains("put a=x if [a, d) has no other keys"));
    violated(
        "1 0-10 put a=x if c..e → 5
         2 0-10 put c=y if a..c → 6",
        &[1, 2],
    );
}

#[test]
fn two_insertions_are_accepted_if_one_can_follow_the_other() {
    for second in [
        "put b=y if a..d → failed 0 at 5",
        "put b=y if a..d → refused",
        "put b=y if a..d → ?",
        "put b=y if a@5 a..d → 6",
        "put b=y if b..d → 6",
        "put d=y if a..d → 4",
        "put b=y → 6",
    ] {
        linearizable(&format!("1 0-10 put a=x if a..d → 5\n2 0-10 {second}"));
    }
}

#[test]
fn a_range_allows_only_the_keys_that_conditions_name() {
    let before = "1 0-10 put a=x → 5\n";
    linearizable(&format!("{before}2 20-30 put a=y if a a..d → 6"));
    linearizable(&format!("{before}1 11-12 delete a → 6 deleted 1\n2 20-30 put b=y if a..d → 7"));
    linearizable(&format!("{before}1 11-12 delete a → ?\n2 20-30 put b=y if a..d → 7"));
    violated(&format!("{before}2 20-30 put a=y if a..d → 6"), &[1, 2]);
    violated(&format!("{before}2 20-30 put e=y if c..d a..b → 6"), &[1, 2]);
}

#[test]
fn an_unknown_write_takes_effect_only_if_its_range_holds() {
    has_no_order(
        "1 0-10 put a=x → 5
         2 20-30 put b=y if a..d → ?
         1 40-50 get b → y@6",
    );
}

#[test]
fn an_unknown_write_can_come_before_a_change_of_its_range() {
    linearizable(
        "1 0-10 put d=y if a..d → ?
         2 20-30 put a=x → 6
         2 40-50 get d → y@5",
    );
}

#[test]
fn a_failed_write_with_a_range_implies_only_its_failed_condition() {
    let before = "1 0-10 put a=x b=x → 5\n";
    linearizable(&format!("{before}2 20-30 put c=y if a@4 a..d → failed 1 at 5"));
    linearizable(&format!("{before}2 20-30 put c=y if a@4 b@4 c..d → failed 1 at 5"));
    has_no_order(&format!("{before}2 20-30 put c=y if c..d a@5 → failed 1 at 0"));
    contradicts(&format!("{before}2 20-30 put c=y if c..d a@5 → failed 1 at 5"), "the condition held");
    contradicts("1 0-10 put c=y if a..d → failed 0 at 0", "a range failed without");
    contradicts("1 0-10 put c=y if a..d → failed 1 at 5", "does not exist");
}

#[test]
fn a_search_that_reaches_its_limit_is_inconclusive() {
    let text = "1 0-10 put a=x → 5
                2 0-10 put a=y → 6
                3 20-30 get a → y@6";
    let options = Options { placements_max: 0 };
    let result = check(&history(text), &options);
    assert!(matches!(result, CheckResult::Inconclusive { .. }), "{result}");
}

#[test]
fn a_violation_is_shown_as_a_timeline() {
    let text = "1 0-10 put b=w c=w → 4
                1 11000-12500 put a=x b=x → 5
                3 20000-21000 put a=y → 6
                2 40000-41017 scan a..d → a=x@5 b=x@5 c=w@4
                3 42000-43000 get c → w@4";
    let message = result(text).to_string();
    let lines: Vec<&str> = message.lines().collect();
    assert_eq!(
        lines[2..],
        [
            "no order of these requests explains their answers:",
            "    client 1  11.000–12.500 ms  put a=x, put b=x  → version 0.5",
            "    client 3  20.000–21.000 ms  put a=y  → version 0.6",
            "    client 2  40.000–41.017 ms  scan [a, d) up to 1000  → of 3 in [a, d): a=x at 0.5",
            "  After client 1's put a=x, put b=x: client 3's put a=y would change a, but \
             client 2's scan [a, d) up to 1000 must still read it at 0.5.",
        ]
    );
}
