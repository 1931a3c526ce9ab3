//! Imports of tables and of objects with own columns, the advice for other input, and `import --sync`.

use super::undo::{printed_command, run_words};
use super::*;

use std::io::Cursor;
use std::ops::Range;

use tempfile::TempDir;

const SYNC: [&str; 8] = ["--key", "p/{sku}", "--value", "price", "--sync", "p/", "--delete-at-most", "10%"];

/// A file whose name needs quotes.
struct InputFile(TempDir);

impl InputFile {
    fn new(content: &str) -> InputFile {
        let file = InputFile(tempfile::tempdir().unwrap());
        std::fs::write(file.path(), content).unwrap();
        file
    }

    fn path(&self) -> String {
        self.0.path().join("my rows.txt").to_str().unwrap().to_owned()
    }

    async fn import(&self, cluster: &Cluster, options: &[&str]) -> CommandResult {
        run_words(cluster, &["import".to_owned(), self.path()], options, "").await
    }
}

fn texts(cluster: &Cluster) -> Vec<String> {
    let text =
        |(key, value): (Vec<u8>, Vec<u8>)| String::from_utf8([key, b" ".to_vec(), value].concat()).unwrap();
    values(cluster).into_iter().map(text).collect()
}

fn versions(cluster: &Cluster) -> BTreeMap<Vec<u8>, u64> {
    cluster.state().data.iter().map(|(key, found)| (key.to_vec(), found.version.0)).collect()
}

fn table(skus: Range<u32>) -> String {
    "sku,price\n".to_owned() + &skus.map(|sku| format!("{sku},10\n")).collect::<String>()
}

/// Has the keys of `table(10..40)`, and one more.
fn catalog() -> Cluster {
    let cluster = Cluster::new();
    (10..40).for_each(|sku| cluster.store(format!("p/{sku}"), "10"));
    cluster.store("other", "stays");
    cluster
}

#[tokio::test]
async fn rows_become_objects_or_one_of_their_columns() {
    let object = r#"{"SKU": "007", "price": 1.10}"#;
    for (content, options, expected) in [
        ("SKU;price\n007;1.10\n", &[][..], r#"p/007 {"SKU":"007","price":"1.10"}"#),
        ("\"\",\"sku\"\n\"1\",\"007\"\n", &[], r#"p/007 {"sku":"007"}"#),
        ("SKU\tprice\n007\t1.10\n", &["--value", "Price"], "p/007 1.10"),
        (object, &[], &format!("p/007 {object}")),
        (&format!("[{object}]"), &["--value", "price"], "p/007 1.10"),
    ] {
        let (cluster, file) = (Cluster::new(), InputFile::new(content));
        let result = file.import(&cluster, &[&["--key", "p/{sku}"], options].concat()).await;
        assert_eq!(texts(&cluster), [expected], "{}", result.err);

        let undo = printed_command(&result.err, "to undo").unwrap();
        let undone = run_words(&cluster, &undo, &["--yes"], "").await;
        assert!(texts(&cluster).is_empty(), "{}", undone.err);
    }
}

#[tokio::test]
async fn the_last_row_of_a_key_wins_and_the_others_are_counted() {
    let (cluster, file) = (Cluster::new(), InputFile::new("sku,price\na,1\nb,2\na,3\na,4\n"));
    for more in [&["--dry-run"][..], &[], &SYNC[4..]] {
        let result = file.import(&cluster, &[&SYNC[..4], more].concat()).await;
        assert!(result.out().contains("; 2 rows have the key of an earlier one"), "{result:?}");
    }
    assert_eq!(texts(&cluster), ["p/a 4", "p/b 2"]);
}

#[tokio::test]
async fn each_result_says_how_the_table_was_read() {
    let cluster = Cluster::new();
    let file = InputFile::new("Prices\nsku,price\na,1\n");
    for more in [&["--dry-run"][..], &[], &SYNC[4..]] {
        let result = file.import(&cluster, &[&SYNC[..4], more].concat()).await;
        assert!(result.out().contains("; header in line 2 with 2 columns, 1 line skipped"), "{result:?}");

        let result = file.import(&cluster, &[&SYNC[..4], more, &["-o", "json"]].concat()).await;
        assert_eq!(result.json()["table"]["header_line"], 2);
    }
}

#[tokio::test]
async fn a_pipe_stores_no_line_between_a_title_and_the_header() {
    let cluster = Cluster::new();
    let text = "SKU,all\nDate,today\nsku,price\na,1\n";
    let words = ["import", "-", "--key", "p/{sku}"];
    let refused = run_with_stdin(&cluster, &words, text.as_bytes()).await;
    assert!(refused.code == 3 && refused.err.contains("--header-line 3"), "{}", refused.err);

    run_with_stdin(&cluster, &[&words[..], &["--header-line", "3"]].concat(), text.as_bytes()).await;
    assert_eq!(texts(&cluster), [r#"p/a {"sku":"a","price":"1"}"#]);
}

#[tokio::test]
async fn a_table_with_a_wrong_row_changes_nothing_but_a_pipe_can_be_continued() {
    let (cluster, wrong) = (Cluster::new(), "Prices\nsku,price\na,1\nb,2,5\nc,3\n");
    let refused = InputFile::new(wrong).import(&cluster, &SYNC[..4]).await;
    assert!(refused.code == 3 && refused.err.contains("line 4: the row has 3 cells"), "{}", refused.err);
    assert!(texts(&cluster).is_empty());

    let stopped = run_with_stdin(&cluster, &[&["import", "-"], &SYNC[..4]].concat(), wrong.as_bytes()).await;
    let rest = printed_command(&stopped.err, "to continue").unwrap();
    let continued = run_words(&cluster, &rest, &[], &wrong.replace("2,5", "2.5")).await;
    assert!(continued.out().starts_with("imported 2 records"), "{continued:?}");
    assert_eq!(texts(&cluster), ["p/a 1", "p/b 2.5", "p/c 3"]);
}

#[tokio::test]
async fn a_reload_with_a_block_of_zero_bytes_changes_nothing() {
    let cluster = catalog();
    let before = versions(&cluster);
    for (content, reason) in [
        (table(10..40).replace("0,10\n21", "\0\0\0\0\0\0\0"), "line 12: the table has a zero byte"),
        ("{\"sku\":\"1\0\0\",\"price\":10}\n".to_owned(), "control character"),
    ] {
        let refused = InputFile::new(&content).import(&cluster, &SYNC).await;
        assert!(refused.code == 3 && refused.err.contains(reason), "{}", refused.err);
        assert_eq!(versions(&cluster), before);
    }
}

#[tokio::test]
async fn the_command_that_a_refusal_advises_stores_the_input() {
    for (content, expected) in [
        ("\u{feff}key,value\r\nlamp,\"red, tall\"\r\n", "lamp red, tall"),
        (
            "sep=;\nMy list, today\n\nitem no;price;x\n7;1,5;\n",
            r#"my rows/7 {"item no":"7","price":"1,5","x":""}"#,
        ),
        (
            "{\"on\":true,\"name\":\"a\"}\n{\"on\":false,\"name\":\"a\"}\n",
            r#"my rows/a {"on":false,"name":"a"}"#,
        ),
        (r#"{"key":"a","version":"19.3.1","value":"b"}"#, r#"a {"key":"a","version":"19.3.1","value":"b"}"#),
    ] {
        let (cluster, file) = (Cluster::new(), InputFile::new(content));
        let refused = file.import(&cluster, &[]).await;
        assert_eq!((refused.code, refused.err.matches("--key").count()), (3, 1), "{}", refused.err);
        assert!(texts(&cluster).is_empty());

        run_words(&cluster, &printed_command(&refused.err, "as in").unwrap(), &[], "").await;
        assert_eq!(texts(&cluster), [expected], "{}", refused.err);

        let other = Cluster::new();
        let piped = run_with_stdin(&other, &["import", "-"], content.as_bytes()).await;
        run_words(&other, &printed_command(&piped.err, "as in").unwrap(), &[], content).await;
        assert_eq!(texts(&other), [expected.replace("my rows/", "row/")], "{}", piped.err);
    }
}

#[tokio::test]
async fn the_advice_for_variables_and_for_nan_works() {
    let cluster = Cluster::new();
    let refused = InputFile::new("PORT=80,81\nHOSTS=a,b").import(&cluster, &[]).await;
    let command = refused.err.split_once("use: quorate ").unwrap().1.strip_suffix(" < FILE\n").unwrap();
    run_with_stdin(&cluster, &command.split(' ').collect::<Vec<_>>(), b"PORT=80").await;

    let refused = InputFile::new(r#"{"key":"a","value":NaN,"ttl_s":NaN}"#).import(&cluster, &[]).await;
    assert!(refused.err.contains(r#"write "NaN" for that text, or null for no ttl_s"#), "{}", refused.err);
    InputFile::new(r#"{"key":"a","value":"NaN","ttl_s":null}"#).import(&cluster, &[]).await;
    assert_eq!(texts(&cluster), ["KEY PORT=80", "a NaN"]);
}

#[tokio::test]
async fn the_undo_of_a_cut_off_array_takes_back_its_first_records() {
    let (cluster, cut) = (Cluster::new(), r#"[{"key":"a","value":"new"},{"key":"b","val"#);
    cluster.store("a", "old");
    let stopped = run_with_stdin(&cluster, &["import", "-"], cut.as_bytes()).await;
    assert_eq!(texts(&cluster), ["a new"]);

    run_words(&cluster, &printed_command(&stopped.err, "to undo").unwrap(), &["--yes"], "").await;
    assert_eq!(texts(&cluster), ["a old"]);
}

#[tokio::test]
async fn an_export_of_consul_can_have_one_namespace() {
    let export = |second: &str| {
        let first = r#"{"key":"a","flags":0,"value":"ODA=","namespace":"team","partition":"default"}"#;
        InputFile::new(&format!(r#"[{first},{{"key":"b","value":"ODE=","namespace":"{second}"}}]"#))
    };
    let cluster = Cluster::new();
    let refused = export("other").import(&cluster, &["--consul"]).await;
    assert!(refused.err.contains("namespaces") && texts(&cluster).is_empty(), "{}", refused.err);

    let file = export("team");
    let imported = file.import(&cluster, &["--consul"]).await;
    assert_eq!(texts(&cluster), ["a 80", "b 81"]);
    run_words(&cluster, &printed_command(&imported.err, "to undo").unwrap(), &["--yes"], "").await;
    assert!(texts(&cluster).is_empty());
}

#[tokio::test]
async fn a_sync_writes_only_the_differences_and_its_undo_restores_them() {
    let cluster = catalog();
    let (before, versions_before) = (texts(&cluster), versions(&cluster));

    let file = InputFile::new(&(table(11..41).replace("20,10", "20,11") + "21,99\n21,10\n"));
    let preview = file.import(&cluster, &[&SYNC[..], &["--dry-run"]].concat()).await;
    assert!(
        preview.out().starts_with("keys to import: 1 new, 1 changed, 28 equal, 1 to delete"),
        "{preview:?}"
    );
    assert_eq!(versions(&cluster), versions_before);

    let result = file.import(&cluster, &SYNC).await;
    assert!(result.out().starts_with("synchronized: 1 new, 1 changed, 28 equal, 1 deleted"), "{result:?}");
    let mut written = versions(&cluster);
    written.retain(|key, version| versions_before.get(key) != Some(version));
    assert_eq!(Vec::from_iter(written.into_keys()), [b"p/20", b"p/40"]);

    let undone = run_words(&cluster, &printed_command(&result.err, "to undo").unwrap(), &["--yes"], "").await;
    assert_eq!(texts(&cluster), before, "{undone:?}");
}

#[tokio::test]
async fn a_sync_that_would_delete_more_than_its_limit_writes_nothing() {
    for (content, options, reason) in [
        (table(11..41), &SYNC[..6], "lacks 1 of 30 keys, and deletions need --delete-at-most"),
        (table(14..41), &SYNC[..], "lacks 4 of 30 keys, which is more than the limit of 10%"),
    ] {
        let (cluster, file) = (catalog(), InputFile::new(&content));
        let refused = file.import(&cluster, options).await;
        assert!(refused.code == 3 && refused.err.contains(reason), "{}", refused.err);
        assert_eq!(texts(&cluster), texts(&catalog()));

        let advised = printed_command(&refused.err, "to delete these").unwrap();
        let result = run_words(&cluster, &advised, &[], "").await;
        assert_eq!(texts(&cluster).len(), content.lines().count(), "{result:?}");
    }
}

#[tokio::test]
async fn a_sync_asks_at_a_terminal_before_it_deletes() {
    let cluster = catalog();
    let file = InputFile::new(&table(11..40));
    let question = "would delete p/10\nheader in line 1 with 2 columns, 0 lines skipped, 0 cells with several lines\n\
        the input lacks 1 of 30 keys. Delete them?";
    for (answer, keys_left) in [("\n", 31), ("y\n", 30)] {
        let words = ["quorate", "--endpoints", "n1:7400", "import", &file.path()];
        let cli = cli::parse(words.iter().chain(&SYNC[..6]).map(Into::into).collect()).unwrap();
        let nodes = cluster.clone();
        let err = Shared::default();
        let channel = move || Arc::new(nodes.clone()) as _;
        let mut environment =
            Environment::new(channel, ids, answer.as_bytes(), Shared::default(), err.clone());
        environment.stdin_is_terminal = true;

        let is_done = cli::run(cli, environment).await.is_ok();
        assert!(err.text().starts_with(question), "{}", err.text());
        assert_eq!((is_done, texts(&cluster).len()), (keys_left == 30, keys_left));
    }
}

#[tokio::test]
async fn no_limit_lets_a_sync_take_empty_input_or_a_row_that_is_cut_off() {
    let cluster = catalog();
    let words = [&["import", "-"], &SYNC[..7], &["100%"]].concat();
    for (content, reason) in [
        ("", "the input has no record"),
        ("[]", "the input has no record"),
        ("sku,price\n,\n", "the input has no record"),
        (table(10..39).trim_end_matches("0\n"), "its last row has no line end"),
    ] {
        let refused = run_with_stdin(&cluster, &words, content.as_bytes()).await;
        assert!(refused.code == 3 && refused.err.contains(reason), "{}", refused.err);
        assert_eq!(texts(&cluster), texts(&catalog()));
    }
}

#[tokio::test]
async fn a_sync_with_a_short_prefix_names_the_keys_of_other_programs_and_keeps_them() {
    let records: String = (11..40).map(|sku| format!("{{\"key\":\"p/{sku}\",\"value\":\"10\"}}\n")).collect();
    for (content, format) in [(table(11..40), &SYNC[..4]), (records, &[])] {
        let cluster = catalog();
        let file = InputFile::new(&content);
        cluster.store("prices", "stay");
        let before = texts(&cluster);

        let refused = file.import(&cluster, &[format, &["--sync", "p"], &SYNC[6..]].concat()).await;
        assert!(refused.code == 3 && refused.err.starts_with("would delete prices\n"), "{}", refused.err);
        assert_eq!(texts(&cluster), before);

        run_words(&cluster, &printed_command(&refused.err, "a longer one").unwrap(), &[], "").await;
        assert_eq!(texts(&cluster), Vec::from_iter(before.into_iter().filter(|text| text != "p/10 10")));
    }
}

#[tokio::test]
async fn a_sync_that_fails_deletes_nothing() {
    let cluster = catalog();
    for (content, options, reason) in [
        (table(11..40) + "40\n", &SYNC[..], "line 31: the row has 1 cell"),
        (table(11..40), &["--key", "q/{sku}", "--sync", "p/"], "line 2: key q/11 is outside of --sync p/"),
        (table(11..40), &["--key", "p/{sku}", "--sync", ""], "can be empty only with --keyspace"),
        (table(11..40), &["--key", "p/{sku}", "--sync", "p/", "--from-line", "3"], "--from-line"),
    ] {
        let refused =
            run_with_stdin(&cluster, &[&["import", "-"], options].concat(), content.as_bytes()).await;
        assert!(refused.code == 3 && refused.err.contains(reason), "{}", refused.err);
    }

    // Enough for the check of rights and for the deletion, but not for the two new keys.
    cluster.state().puts_left = Some(2);
    let stopped = InputFile::new(&table(11..42)).import(&cluster, &SYNC).await;
    assert!(stopped.err.contains("to begin again"), "{}", stopped.err);
    assert!(texts(&cluster).contains(&"p/10 10".to_owned()));
}

/// Lets a client write when the import begins to read.
struct InputBesideClient(Option<Cluster>);

impl Read for InputBesideClient {
    fn read(&mut self, _: &mut [u8]) -> std::io::Result<usize> {
        if let Some(cluster) = self.0.take() {
            ["p/10", "p/20", "p/new"].into_iter().for_each(|key| cluster.store(key, "client"));
        }
        Ok(0)
    }
}

#[tokio::test]
async fn a_sync_and_its_undo_keep_what_a_client_has_written_since_the_start() {
    let (cluster, rows, out) = (catalog(), table(12..40), Shared::default());
    let input = InputBesideClient(Some(cluster.clone())).chain(Cursor::new(rows.clone()));
    let (code, err) = run_with(&cluster, &[&["import", "-"], &SYNC[..]].concat(), input, out.clone()).await;
    let expected = "skip p/20\nskip p/10\nskip p/new\nsynchronized: 0 new, 0 changed, 27 equal, 1 deleted;";
    assert!(code == 1 && out.text().starts_with(expected), "{}{err}", out.text());

    run_command(&cluster, &["delete", "p/new"]).await;
    run_words(&cluster, &printed_command(&err, "to undo").unwrap(), &["--yes"], "").await;
    let expected = catalog();
    ["p/10", "p/20"].into_iter().for_each(|key| expected.store(key, "client"));
    assert_eq!(texts(&cluster), texts(&expected));
}

#[tokio::test]
async fn a_sync_in_a_hash_keyspace_needs_its_name_and_keeps_other_prefixes() {
    let cluster = Cluster::new();
    run_command(&cluster, &["keyspace", "create", "shop", "--hash"]).await;
    for key in ["p/1", "p/2", "q/1"] {
        run_command(&cluster, &["put", "--keyspace", "shop", key, "10"]).await;
    }
    let (before, file) = (values(&cluster), InputFile::new(&table(2..4)));

    let refused = file.import(&cluster, &["--key", "shop/p/{sku}", "--sync", "shop/"]).await;
    assert!(refused.code == 3 && refused.err.contains("use --keyspace shop"), "{}", refused.err);

    let result = file.import(&cluster, &[&SYNC[..7], &["1", "--keyspace", "shop"]].concat()).await;
    assert!(result.out().starts_with("synchronized: 1 new, 0 changed, 1 equal, 1 deleted;"), "{result:?}");
    run_words(&cluster, &printed_command(&result.err, "to undo").unwrap(), &["--yes"], "").await;
    assert_eq!(values(&cluster), before);
}
