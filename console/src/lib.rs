//! The files of the web console, which the binary passes to the API server.
//!
//! Browsers run them as they are written; there is no build step. See `docs/design/control-plane.md`.

macro_rules! embed {
    ($($path:literal,)*) => { &[$(($path, include_str!(concat!("../assets/", $path)))),*] };
}

/// The relative path and the contents of every file.
pub static ASSETS: &[(&str, &str)] = embed![
    "actions/backups.js",
    "actions/mirrors.js",
    "actions/nodes.js",
    "actions/pairing.js",
    "actions/repositories.js",
    "actions/schedules.js",
    "actions/settings.js",
    "actions/snapshots.js",
    "actions/targets.js",
    "actions/volumes.js",
    "api.js",
    "charts.js",
    "dialog.js",
    "dom.js",
    "format.js",
    "icon.svg",
    "index.html",
    "lists.js",
    "main.js",
    "style.css",
    "vendor/uPlot.iife.min.js",
    "vendor/uPlot.min.css",
    "views/activity.js",
    "views/nodes.js",
    "views/overview.js",
    "views/protection.js",
    "views/sites.js",
    "views/targets.js",
    "views/tokens.js",
    "views/volumes.js",
    "widgets.js",
];

#[cfg(test)]
mod tests {
    use super::*;

    /// The content security policy blocks these too, but only when the code runs.
    #[test]
    fn no_file_parses_strings_as_markup_or_code() {
        for (path, text) in ASSETS {
            for sink in ["innerHTML", "outerHTML", "insertAdjacentHTML", "document.write", "eval(", "srcdoc"]
            {
                assert!(!text.contains(sink), "{path} uses {sink}");
            }
        }
    }
}
