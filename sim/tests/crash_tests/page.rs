//! Tests the contents of the HTML run report, and how a browser renders it.

use aidb::env::OpenMode;
use aidb_sim::{Outcome, Simulated, WorldConfig, page, run};
use std::path::Path;
use std::process::Command;

/// A name that would end the script and add an element if it were parsed as markup.
const MARKUP_PATH: &str = "/<\u{2f}script><b id=markup>&amp;";

fn failing_run() -> Outcome {
    run(&WorldConfig { record_trace: true, ..WorldConfig::calm(1) }, |harness| {
        harness.run_process(|env| {
            env.disk().create_dir_all(Path::new(MARKUP_PATH).parent().unwrap()).unwrap();
            let file = env.disk().open(Path::new(MARKUP_PATH), OpenMode::CreateNew).unwrap();
            for offset in 0..50 {
                file.write_at(b"x", offset).unwrap();
            }
            env.tell(|| "fifty bytes were written".into());
            env.violation("short", "the file <i>should</i> have 51 bytes");
        });
    })
}

#[test]
fn escapes_paths_and_messages() {
    let page = page("a run", &failing_run());
    assert!(!page.contains("<b id") && !page.contains("<i>"), "a message was not escaped");
    let data = page.split("id=\"run\">").nth(1).unwrap().split("</script>").next().unwrap();
    let data: serde_json::Value = serde_json::from_str(data).unwrap();
    let texts = data["texts"].as_array().unwrap();
    assert!(texts.iter().any(|text| text == &format!("opens {MARKUP_PATH}")), "{texts:?}");
    let timeline: Vec<_> =
        data["story"].as_array().unwrap().iter().map(|event| event.as_u64().unwrap() as usize).collect();
    let timeline: Vec<_> =
        timeline.into_iter().map(|event| &texts[data["text"][event].as_u64().unwrap() as usize]).collect();
    let end = "short: the file <i>should</i> have 51 bytes";
    assert_eq!(timeline, ["process 1 starts", "fifty bytes were written", end]);
    let columns = ["after", "who", "kind", "text"].map(|column| data[column].as_array().unwrap().len());
    assert!(columns[0] > 50 && columns.iter().all(|length| *length == columns[0]), "{columns:?}");
}

/// Returns the page's DOM after a browser has rendered it.
fn browse(page: &str) -> String {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("run.html");
    std::fs::write(&file, page).unwrap();
    let mut browser = Command::new("chromium");
    browser.args(["--headless", "--no-sandbox", "--disable-gpu", "--virtual-time-budget=5000", "--dump-dom"]);
    let profile = format!("--user-data-dir={}", dir.path().join("profile").display());
    let output = browser.arg(profile).arg(format!("file://{}", file.display())).output().expect("chromium runs");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// A script that simulates clicks and key presses, and logs the page state after each one.
const INTERACTION_SCRIPT: &str = r#"<pre id="notes"></pre><script>
const note = (what, seen) => at("notes").append(`${what}: ${seen}\n`);
const press = key => canvas.dispatchEvent(new KeyboardEvent("keydown", { key, bubbles: true }));
press("Home"); note("first", text(chosen));
press("ArrowRight"); note("next", chosen);
press("+"); note("zoomed in", to - from < end() * .6);
press("0"); note("all", to - from === end());
press("v"); note("violation", text(chosen).startsWith("short"));
at("filter").value = "main fifty";
at("filter").dispatchEvent(new Event("input"));
setTimeout(() => {
  note("filtered", shown.map(text).length);
  at("rows").querySelector("tr").click();
  note("clicked", at("detail").textContent.endsWith("main: fifty bytes were written"));
}, 500);
</script>"#;

#[test]
#[ignore = "needs chromium"]
fn keyboard_filter_and_mouse_navigate_the_page() {
    let dom = browse(&(page("a run", &failing_run()) + INTERACTION_SCRIPT));
    let notes = dom.split("<pre id=\"notes\">").nth(1).unwrap().split("</pre>").next().unwrap();
    let expected =
        "first: process 1 starts\nnext: 1\nzoomed in: true\nall: true\nviolation: true\nfiltered: 2\nclicked: true\n";
    assert_eq!(notes, expected);
}

/// The page opens at the violation.
#[test]
#[ignore = "needs chromium"]
fn violation_is_selected_on_load() {
    let dom = browse(&page("a run", &failing_run()));
    assert!(dom.contains("role=\"alert\">short: the file &lt;i&gt;should&lt;/i&gt; have 51 bytes</p>"), "{dom}");
    let selected_row = dom.split("<tr").find(|row| row.contains("aria-selected=\"true\"")).unwrap();
    assert!(selected_row.contains("class=\"bad\"") && selected_row.contains("have 51 bytes"), "{selected_row}");
    assert!(dom.contains("fifty bytes were written"), "{dom}");
    assert!(!dom.contains("id=\"markup\""), "a path was not escaped");
}
