//! Opens a page in headless Chromium, and finds text in what it shows.

use std::time::Duration;

use tokio::process::Command;
use tokio::time::timeout;

const PROGRAM: &str = "chromium";
const OPEN_MAX: Duration = Duration::from_secs(120);

const FLAGS: &[&str] = &[
    "--headless",
    // The sandbox does not start as root.
    "--no-sandbox",
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--no-first-run",
    // The browser can reach nothing but this machine.
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    "--no-proxy-server",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--window-size=1440,1400",
    // Virtual time does not advance while the page waits for a response, so the result is the same on a slow machine.
    "--virtual-time-budget=1500",
    "--enable-logging=stderr",
    "--dump-dom",
];

/// The HTML of a page after its scripts have run.
pub struct Page(String);

pub async fn is_installed() -> bool {
    Command::new(PROGRAM).arg("--version").output().await.is_ok_and(|output| output.status.success())
}

/// Fails if the page logs anything, such as an error of a script or a violation of its content security policy.
pub async fn open(url: &str) -> Page {
    let profile = tempfile::tempdir().unwrap();
    let mut command = Command::new(PROGRAM);
    command.args(FLAGS).arg(format!("--user-data-dir={}", profile.path().display())).arg(url);
    let output = timeout(OPEN_MAX, command.kill_on_drop(true).output()).await.unwrap().unwrap();
    let log = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{log}");
    let logged: Vec<&str> = log.lines().filter(|line| line.contains(":CONSOLE")).collect();
    assert!(logged.is_empty(), "the page has logged:\n{}", logged.join("\n"));
    Page(String::from_utf8(output.stdout).unwrap())
}

impl Page {
    /// The HTML inside the element with this id.
    pub fn html(&self, id: &str) -> &str {
        let (before, rest) =
            self.0.split_once(&format!(" id=\"{id}\"")).unwrap_or_else(|| panic!("no #{id}"));
        let name = before.rsplit('<').next().unwrap().split(' ').next().unwrap();
        let inner = rest.split_once('>').unwrap().1;
        let (start_tag, end_tag) = (format!("<{name}"), format!("</{name}>"));
        let mut ends = inner.match_indices(&end_tag).map(|(at, _)| &inner[..at]).enumerate();
        ends.find(|(closed, html)| html.matches(&start_tag).count() == *closed).unwrap().1
    }

    /// The text of the element with this id, with one space between words and elements.
    pub fn text(&self, id: &str) -> String {
        let parts = self.html(id).split('<').map(|part| part.split_once('>').map_or(part, |(_, text)| text));
        let text = parts.collect::<Vec<_>>().join(" ").replace("&nbsp;", " ");
        text.split_whitespace().collect::<Vec<_>>().join(" ").replace("&lt;", "<").replace("&gt;", ">")
    }

    #[track_caller]
    pub fn assert_shows(&self, id: &str, wanted: &str) {
        let text = self.text(id);
        assert!(text.contains(wanted), "#{id} does not show {wanted:?}, but {text:?}");
    }
}
