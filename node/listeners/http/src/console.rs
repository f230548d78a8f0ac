//! Serves the files of the console.

use axum::{
    http::{
        HeaderMap, StatusCode,
        header::{CACHE_CONTROL, CONTENT_TYPE, ETAG, IF_NONE_MATCH},
    },
    response::{IntoResponse as _, Response},
};

use super::assets::ASSETS;

pub(super) fn file(path: &str, headers: &HeaderMap) -> Response {
    let name = path.strip_prefix("/console/").unwrap_or("index.html");
    let Some(&(name, bytes)) = ASSETS.iter().find(|(known, _)| *known == name) else {
        return (StatusCode::NOT_FOUND, "the console has no such file\n").into_response();
    };
    let tag = format!("\"{:x}-{:08x}\"", bytes.len(), crc32c::crc32c(bytes));
    // A proxy that compresses makes the tag a weak one.
    let is_cached =
        headers.get(IF_NONE_MATCH).is_some_and(|tags| tags.to_str().is_ok_and(|tags| tags.contains(&tag)));
    let caching = [(ETAG, tag.as_str()), (CACHE_CONTROL, "no-cache")];
    if is_cached {
        return (StatusCode::NOT_MODIFIED, caching, ()).into_response();
    }
    let content_type = content_type(name).unwrap_or("application/octet-stream");
    (caching, [(CONTENT_TYPE, content_type)], bytes).into_response()
}

fn content_type(name: &str) -> Option<&'static str> {
    Some(match name.rsplit_once('.')?.1 {
        "html" => "text/html; charset=utf-8",
        "css" => "text/css; charset=utf-8",
        "js" => "text/javascript; charset=utf-8",
        "json" => "application/json",
        "svg" => "image/svg+xml",
        "png" => "image/png",
        "ico" => "image/x-icon",
        "woff2" => "font/woff2",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_have_types_and_are_sent_only_when_they_have_changed() {
        for (name, _) in ASSETS {
            assert!(content_type(name).is_some(), "{name}");
        }
        let page = file("/", &HeaderMap::new());
        assert_eq!(page.headers()[CONTENT_TYPE], "text/html; charset=utf-8");
        let cached = HeaderMap::from_iter([(IF_NONE_MATCH, page.headers()[ETAG].clone())]);
        let statuses =
            ["/", "/console/icon.svg", "/console/.."].map(|path| file(path, &cached).status().as_u16());
        assert_eq!(statuses, [304, 200, 404]);
    }
}
