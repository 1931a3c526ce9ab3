//! The page for keys in headless Chromium, and the ways between its port and that of the console.

use quorate::client::Kv;
use quorate::types::Key;
use tokio::process::Command;

use crate::support::{self, api_address, browser};

#[tokio::test(flavor = "multi_thread")]
async fn the_page_shows_markup_bytes_and_large_numbers_unchanged() {
    if !browser::is_installed().await {
        return support::skip("the page for keys", "chromium is not installed");
    }
    let rig = support::start_with_api(1).await;
    let kv = Kv::new(rig.client(&[0]));
    for (key, value) in [
        (&b"other"[..], ""),
        (b"k/<b>x</b>", ""),
        (b"k/\xff+", "<i>earlier</i>"),
        (b"k/\xff+", r#"{"id":12345678901234567891,"name":"<u>a,b</u>"}"#),
    ] {
        kv.put(Key::from_static(key), value.into(), Default::default()).await.unwrap();
    }

    let api = api_address(&rig.processes, 0);
    let page = browser::open(&format!("http://{api}/browse/#prefix=k/&key=k/%5Cxff%2B")).await;
    page.assert_shows("position", "Page 1: 2 keys");
    page.assert_shows("keys", "k/<b>x</b>");
    page.assert_shows("keys", r"k/\xff+");
    page.assert_shows("value", r#"{ "id": 12345678901234567891, "name": "<u>a,b</u>" }"#);
    page.assert_shows("versions", "<i>earlier</i>");

    let console = browser::open(&format!("http://{}/console/", rig.processes.http_address(0))).await;
    assert!(console.html("links").contains(&format!("//{api}/browse/")), "{}", console.html("links"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_page_tells_apart_long_keys_and_keys_with_invisible_letters() {
    if !browser::is_installed().await {
        return support::skip("the page for keys", "chromium is not installed");
    }
    let rig = support::start_with_api(1).await;
    let kv = Kv::new(rig.client(&[0]));
    let long = |middle: &str| format!("{0}{middle}{0}", "x".repeat(1_000));
    let (first, second) = (long("first"), long("second"));
    for key in [" mode", "mode", "mode ", "mode\u{3164}", "mode\u{301}", first.as_str(), second.as_str()] {
        kv.put(Key::copy_from_slice(key.as_bytes()), "v".into(), Default::default()).await.unwrap();
    }

    let page = browser::open(&format!("http://{}/browse/#key=mode%20", api_address(&rig.processes, 0))).await;
    assert_eq!(page.text("selected"), r"mode\x20");
    for shown in [r"\x20mode", r"mode\x20", r"mode\xe3\x85\xa4", r"mode\xcc\x81", "xfirstx", "xsecondx"] {
        page.assert_shows("keys", shown);
    }
    assert!(!page.text("keys").contains(&"x".repeat(100)), "{}", page.text("keys"));
}

#[tokio::test(flavor = "multi_thread")]
async fn each_port_says_where_the_paths_of_the_other_are() {
    let rig = support::start_with_api(1).await;
    let api = api_address(&rig.processes, 0);
    let monitoring = rig.processes.http_address(0);
    let api_port = format!("port {}", api.rsplit(':').next().unwrap());

    for (url, wanted) in [
        (format!("http://{monitoring}/browse/"), api_port.as_str()),
        (format!("http://{monitoring}/v1/keys/k"), api_port.as_str()),
        (format!("http://{api}/"), "/browse/"),
        (format!("http://{api}/console/"), "--listen-http"),
    ] {
        let output = Command::new("curl").args(["--silent", "--noproxy", "*", &url]).output().await.unwrap();
        let answer = String::from_utf8_lossy(&output.stdout);
        assert!(answer.contains(wanted), "{url}: {answer}");
    }
}
