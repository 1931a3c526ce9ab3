//! The page for keys in headless Chromium.

use quorate::client::Kv;
use quorate::types::Key;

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
