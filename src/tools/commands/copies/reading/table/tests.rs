//! Tables as people save them, and as the crate `csv` writes them.

use csv::{QuoteStyle, Terminator, WriterBuilder};
use proptest::prelude::*;

use super::*;

fn format(value: Option<&str>, quotes: Option<Quotes>) -> RowFormat {
    RowFormat { key: "p/{sku}".parse().unwrap(), value: value.map(str::to_owned), header_line: None, quotes }
}

/// A line `LINE KEY VALUE` for each row, up to the first error.
fn read(source: impl Read + Send + 'static, format: RowFormat) -> Result<Vec<String>, String> {
    let mut table = Table::open(Box::new(source), format).map_err(|error| error.to_string())?;
    let mut rows = Vec::new();
    while let Some(Row { line, record, .. }) = table.next().map_err(|error| error.to_string())? {
        let Record { key, value, .. } = record.map_err(|reason| format!("line {line}: {reason}"))?;
        rows.push(format!("{line} {} {}", String::from_utf8_lossy(&key), String::from_utf8_lossy(&value)));
    }
    Ok(rows)
}

fn names(text: &'static str, quotes: Option<Quotes>) -> Result<Vec<String>, String> {
    read(text.as_bytes(), format(Some("name"), quotes))
}

/// Returns one byte at a time, as a pipe can.
struct Trickle(io::Cursor<Vec<u8>>);

impl Read for Trickle {
    fn read(&mut self, target: &mut [u8]) -> io::Result<usize> {
        self.0.read(&mut target[..1])
    }
}

#[test]
fn each_way_to_save_a_table_gives_the_same_records() {
    let clean = "sku|name|price\n007|\"灯 \"\"Ö\"\"\nдва\"|1e5\n12345678901234567890||40.00\n";
    let expected = [
        r#"p/007 {"sku":"007","name":"灯 \"Ö\"\nдва","price":"1e5"}"#,
        r#"p/12345678901234567890 {"sku":"12345678901234567890","name":"","price":"40.00"}"#,
    ];
    let ways = [
        clean.to_owned(),
        clean.trim_end().to_owned(),
        format!("Catalog, \"spring\n\n{clean}"),
        format!("sep=|\nCatalog||\n||\n{clean}||\n \n"),
        clean.replace("sku|name|price", " sku | name |\"price\""),
        clean.replace("|name|", "| name| ").replace("|1e5", "| 1e5").replace("||", "| | "),
        format!("Exported|2027-01-01|08:00\n\n{clean}"),
        clean.replace("1e5\n", "1e5\n\u{feff}\"SKU\"|\"Name\"|price|\n"),
        clean.replace("price\n", "price||\n").replace("1e5", "1e5||"),
        clean.replace("1e5\n", "1e5\n\u{feff}sku|name|price\n"),
    ];
    for (way, separator, line_end) in ways.iter().flat_map(|way| {
        [",", ";", "\t"]
            .into_iter()
            .flat_map(move |separator| ["\n", "\r\n", "\r"].map(|end| (way, separator, end)))
    }) {
        let text = way.replace('|', separator).replace('\n', line_end);
        let rows = read(Trickle(io::Cursor::new(text.clone().into_bytes())), format(None, None));
        let records: Vec<&str> = rows.iter().flatten().map(|row| row.split_once(' ').unwrap().1).collect();
        assert_eq!(records, expected, "{text:?}: {rows:?}");
    }
}

#[test]
fn rows_have_the_numbers_of_their_first_lines() {
    for text in
        ["title\n\nSKU,Name\na,\"1\n2\"\n\nb,3\n", "title\r\n\r\nSKU,Name\r\na,\"1\r\n2\"\r\n\r\nb,3\r\n"]
    {
        assert_eq!(names(text, None).unwrap(), ["4 p/a 1\n2", "7 p/b 3"]);
    }
}

#[test]
fn quotes_in_a_table_with_tabs_are_text_if_they_enclose_no_cell() {
    let rows = names("sku\tname\na\t\"Best\" lamp\nb\t\"open\nc\tpipe 5\"\n", None);
    assert_eq!(rows.unwrap(), ["2 p/a \"Best\" lamp", "3 p/b \"open", "4 p/c pipe 5\""]);

    let text = format!("sku\tname\na\t\"open\n{}", format!("b\t{}\n", "c".repeat(100_000)).repeat(50));
    assert_eq!(read(io::Cursor::new(text), format(Some("name"), None)).unwrap().len(), 51);
}

#[test]
fn an_ambiguous_table_is_refused_unless_the_meaning_of_its_quotes_is_given() {
    for (text, reason, rows_as_text) in [
        ("sku\tname\na\t\"big\nb\tpipe 5\"\n", "line 2: a cell in quotes has several lines", 2),
        ("sku,name,x\na,\"big,1\nb,c,2\nd,5\",3\n", "line 2: a cell in quotes has several lines", 3),
        ("sku\tname\t\na\t\"big\t\nb\tc\nd\t5\"\n", "line 2: a cell in quotes has several lines", 3),
        (
            "sku\tname\na\t\"x\"\"\"\nb\t5\"\n",
            "line 3: quotes enclose a cell in line 2, but are text in line 3",
            2,
        ),
        (
            "sku\tname\na\t5\"\nb\t\"x\"\n",
            "line 3: quotes enclose a cell in line 3, but are text in line 2",
            2,
        ),
    ] {
        let refusal = names(text, None).unwrap_err();
        assert!(refusal.starts_with(reason), "{refusal}");
        assert_eq!(names(text, Some(Quotes::Text)).unwrap().len(), rows_as_text);
        assert!(names(text, Some(Quotes::Enclose)).is_ok(), "{text}");
    }
}

#[test]
fn a_cell_of_a_database_or_of_spark_is_refused_with_the_option_that_reads_it() {
    for (separator, cell, quotes, meant) in [
        ('\t', r#""Best""#, Quotes::Database, r#""Best""#),
        ('\t', r"C:\\data", Quotes::Database, r"C:\data"),
        ('\t', "5\"\\tone\r\\ntwo", Quotes::Database, "5\"\tone\r\ntwo"),
        ('\t', r"\N", Quotes::Database, ""),
        ('\t', r"C:\temp", Quotes::Text, r"C:\temp"),
        ('\t', r#""""#, Quotes::Escaped, ""),
        ('\t', r#""{\"size\":5}""#, Quotes::Escaped, r#"{"size":5}"#),
        (',', r#""{\"size\":5}""#, Quotes::Escaped, r#"{"size":5}"#),
        (',', r#""5\"""#, Quotes::Escaped, r#"5""#),
        (',', r#""a\",b""#, Quotes::Escaped, r#"a",b"#),
        (',', r#""a, C:\\data""#, Quotes::Escaped, r"a, C:\data"),
    ] {
        let text = format!("sku{separator}name\na{separator}{cell}\n");
        let read_with = |quotes| read(io::Cursor::new(text.clone()), format(Some("name"), quotes));
        let refusal = read_with(None).unwrap_err();
        assert!(refusal.contains(&format!("--quotes {}", quotes.as_str())), "{cell}: {refusal}");
        assert_eq!(read_with(Some(quotes)).unwrap(), [format!("2 p/a {meant}")]);
    }

    assert!(names("sku\tname\na\tC:\\data\n", Some(Quotes::Database)).is_err());
    assert!(names("sku,name\na,\"b\\nc\"\n", Some(Quotes::Escaped)).is_err());
}

#[test]
fn a_cell_that_has_only_one_meaning_decides_for_the_later_ones() {
    for (text, expected) in [
        ("sku\tname\na\tC:\\data\nb\tC:\\temp\n", "3 p/b C:\\temp"),
        ("sku\tname\r\na\t\"Chair, oak\"\r\nb\t\"C:\\temp\"\r\n", "3 p/b C:\\temp"),
        ("sku,name\na,\"5\"\"\"\nb,\"\\\\host\"\n", "3 p/b \\\\host"),
    ] {
        assert_eq!(names(text, None).unwrap()[1], expected);
    }
}

#[test]
fn a_second_line_that_can_be_the_header_is_refused_with_both_numbers() {
    let with_header = |text: &'static str, header_line| {
        read(Trickle(io::Cursor::new(text.into())), RowFormat { header_line, ..format(None, None) })
    };
    for (text, line, row) in [
        ("Sales by region, sku\nsku,n\na,3\n", 2, r#"3 p/a {"sku":"a","n":"3"}"#),
        ("SKU,North\r\n\r\nsku,n\r\na,3\r\n", 3, r#"4 p/a {"sku":"a","n":"3"}"#),
        ("SKU\nReport\nsku;n\na;3\n", 3, r#"4 p/a {"sku":"a","n":"3"}"#),
        ("Sales, sku\nsku;n,m\na;3,5\n", 2, r#"3 p/a {"sku":"a","n,m":"3,5"}"#),
        ("sku\rsku\ra\r", 2, r#"3 p/a {"sku":"a"}"#),
    ] {
        let refusal = with_header(text, None).unwrap_err();
        assert!(refusal.contains(&format!("if line 1 is a title, add --header-line {line}")), "{refusal}");
        assert_eq!(with_header(text, Some(line)).unwrap(), [row]);
    }

    assert_eq!(with_header("sku,n\nsku,3\n", Some(1)).unwrap().len(), 1);
    assert_eq!(with_header("1,a\nsku,n\nb,3\n", Some(2)).unwrap().len(), 1);
    assert!(with_header("\nsku,n\n", Some(1)).unwrap_err().starts_with("line 1 is no header with `sku`"));
    for header_line in [None, Some(1)] {
        let refusal = with_header("sku,a,b\n1,2,3\nsku,b,a\n4,5,6\n", header_line).unwrap_err();
        assert!(refusal.starts_with("line 3: it has the columns of line 1 in another order"), "{refusal}");
    }
}

#[test]
fn a_joined_header_that_renames_the_value_column_is_refused() {
    let text = "sku,name\na,b\nsku,title\nc,d\n";
    let refusal = names(text, None).unwrap_err();
    assert!(refusal.starts_with("line 3: its key cells repeat the names in line 1"), "{refusal}");

    let given = RowFormat { header_line: Some(1), ..format(Some("name"), None) };
    assert_eq!(read(text.as_bytes(), given).unwrap(), ["2 p/a b", "3 p/sku title", "4 p/c d"]);
}

#[test]
fn the_summary_names_each_guess_and_counts_each_line_without_a_record() {
    let clean = "header in line 1 with 2 columns, 0 lines skipped, 0 cells with several lines";
    for (text, expected) in [
        ("sku,name\na,b\n", clean.to_owned()),
        (
            "Title\n\nsku,name\n\na,\"b\nc\"\n,\nsku,name\nd,e\n\n",
            "header in line 3 with 2 columns, 6 lines skipped (2 above the header, 3 empty, 1 like the header), 1 cell \
             with several lines (first in line 5)"
                .to_owned(),
        ),
        (",sku\n0,a\n", format!("{clean}; the first column has no name, and is left out")),
        ("name, sku\na, b\n", format!("{clean}; the space after each separator is left out")),
        ("sku\tname\na\t5\"\n", format!("{clean}; read as with --quotes text, because of line 2")),
        ("sku,name\na ,b\n", format!("{clean}; 1 key with spaces around a cell (first in line 2)")),
        ("sku,n\nTotal,3\n", format!("{clean}; 1 row that may hold totals, taken as data (first in line 2)")),
        ("sku,name\na,b", format!("{clean}; the last row has no line end, and may be cut off")),
    ] {
        for line_end in ["\n", "\r\n", "\r"] {
            let source = io::Cursor::new(text.replace('\n', line_end));
            let mut table = Table::open(Box::new(source), format(None, None)).unwrap();
            while let Some(row) = table.next().unwrap() {
                row.record.unwrap();
            }
            assert_eq!(table.summary().text(), expected, "{line_end:?}");
        }
    }
}

#[test]
fn lines_of_a_cell_are_no_rows_just_because_they_have_commas() {
    for text in ["sku,name\n1,\"Main St\nBerlin,DE\"\n", "sku,name\nLamp,\"Nice\nWell, yes\"\n"] {
        assert_eq!(names(text, None).unwrap().len(), 1);
    }
}

#[test]
fn a_wrong_table_is_refused_with_its_line_and_the_cause() {
    for (text, reason) in [
        (&b"sku,name\na,b\nc,d,\n"[..], "line 3: the row has 3 cells, but the header in line 1 has 2"),
        (b"sku,name\na\n", "line 2: the row has 1 cell, but"),
        (b"sku,name\n,b\n", "line 2: column `sku` is empty"),
        (b"sku,name\na,\"Best\" lamp\n", "line 2: a cell begins with a quote, but does not end"),
        (b"sku,name\na,\"cut\noff", "line 2: a cell begins with a quote, but does not end"),
        (b"sku,name\na,M\xfcller\n", "line 2: the text is not UTF-8"),
        (b"sku,name\na,\"b\nc\0\0\"\n", "line 3: the table has a zero byte"),
        (b"sku,na\0\0\nb,c\n", "line 1: the table has a zero byte"),
        (b"Title\r\0\0,c\r", "line 2: the table has a zero byte"),
        (b"sku,,name\na,0,b\n", "line 2: column 2 has text, but no name"),
        (b"1,a\n2,\"b, c\"\nsku,name\n3,d\n", "line 3: the line above this header looks like a row"),
        (b"1,a\nsku,name\n", "line 2: the line above this header looks like a row"),
        (b"sku, name\n1, \"a\"\n", "line 2: a cell in quotes has a space before it"),
        (b"sku,name,name\n", "line 1: two columns have the name `name`"),
        (
            b"Title, today\nid;name;price\n1;a;2,5\n",
            "header with `sku`; the table seems to have `id`, `name`, `price`",
        ),
    ] {
        let refusal = read(text, format(None, None)).unwrap_err();
        assert!(refusal.contains(reason), "{refusal}");
    }
}

#[test]
fn an_endless_row_is_refused() {
    for (start, byte, reason) in [
        ("sku,name\na,", b'x', "line 2: the row has more than 4 MiB"),
        (
            "sku,name\na,\"b\n",
            b'x',
            "line 2: the row has more than 4 MiB, so probably a quote is never closed",
        ),
        ("sku,name\na,", 0, "line 2: the table has a zero byte"),
        ("", b'x', "none of the first 100 lines is a header"),
    ] {
        let refusal = read(start.as_bytes().chain(io::repeat(byte)), format(None, None)).unwrap_err();
        assert!(refusal.starts_with(reason), "{refusal}");
    }
}

proptest! {
    #[test]
    fn each_cell_of_a_written_table_is_found_again(
        rows in prop::collection::vec(prop::collection::vec("([ \t\n,;\"'\\\\a0]|\\PC){0,6}", 3), 0..6),
        separator in prop::sample::select(&cells::SEPARATORS[..]),
        terminator in prop::sample::select(vec![Terminator::CRLF, Terminator::Any(b'\n')]),
        style in prop::sample::select(vec![QuoteStyle::Necessary, QuoteStyle::Always]),
    ) {
        let mut writer = WriterBuilder::new().delimiter(separator).terminator(terminator).quote_style(style).from_writer(Vec::new());
        writer.write_record(["sku", "a", "b", "c"]).unwrap();
        for row in &rows {
            writer.write_record(["k", &row[0], &row[1], &row[2]]).unwrap();
        }
        let text = writer.into_inner().unwrap();

        let read_with = |quotes| read(io::Cursor::new(text.clone()), format(None, quotes));
        let found = match read_with(None) {
            Err(reason) if reason.contains("--quotes enclose") => read_with(Some(Quotes::Enclose)),
            found => found,
        };
        let cells_of = |row: &String| {
            let object: serde_json::Value = serde_json::from_str(row.split_once("p/k ").unwrap().1).unwrap();
            ["a", "b", "c"].map(|name| object[name].as_str().unwrap().to_owned()).to_vec()
        };
        prop_assert_eq!(found.unwrap().iter().map(cells_of).collect::<Vec<_>>(), rows);
    }
}
