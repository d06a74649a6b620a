//! A minimal S3 server in memory, which denies the requests that a test chooses. It rejects all conditional writes.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};

/// Starts a server with the bucket `bucket`. `is_denied` gets the method, the object's name (empty for a listing) and the
/// id of the access key. Listings ignore delimiters.
pub fn start_bucket(mut is_denied: impl FnMut(&str, &str, &str) -> bool + Send + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let mut objects = BTreeMap::<String, Vec<u8>>::new();
    let mut respond = move |mut stream: &TcpStream| {
        let mut reader = BufReader::new(stream);
        let head: Vec<_> =
            (&mut reader).lines().map_while(Result::ok).take_while(|it| !it.is_empty()).collect();
        let length =
            head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse::<usize>().ok());
        let mut body = vec![0; length.unwrap_or(0)];
        reader.read_exact(&mut body).ok()?;
        let key_id = head.iter().find_map(|line| line.split_once("Credential=")?.1.split('/').next())?;
        let mut words = head.first()?.split(' ');
        let method = words.next()?;
        let target = words.next()?;
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let name = path.strip_prefix("/bucket")?.trim_start_matches('/');
        let (status, body) = match method {
            _ if is_denied(method, name, key_id) => (403, Vec::new()),
            _ if head.iter().any(|line| line.starts_with("if-")) => (501, Vec::new()),
            "GET" if name.is_empty() => (200, listing(&objects, query).into_bytes()),
            "GET" if objects.contains_key(name) => (200, objects[name].clone()),
            "PUT" => {
                objects.insert(name.to_owned(), body);
                (200, Vec::new())
            }
            "DELETE" => {
                objects.remove(name);
                (200, Vec::new())
            }
            _ => (404, Vec::new()),
        };
        let head = format!("HTTP/1.0 {status} -\r\netag: \"0\"\r\ncontent-length: {}\r\n\r\n", body.len());
        stream.write_all(&[head.into_bytes(), body].concat()).ok()
    };
    std::thread::spawn(move || {
        while let Ok((stream, _)) = listener.accept() {
            respond(&stream);
        }
    });
    address
}

fn listing(objects: &BTreeMap<String, Vec<u8>>, query: &str) -> String {
    let prefix =
        query.split('&').find_map(|it| it.strip_prefix("prefix=")).unwrap_or_default().replace("%2F", "/");
    let row = |(name, bytes): (&String, &Vec<u8>)| {
        let time = "<LastModified>2026-01-01T00:00:00Z</LastModified>";
        format!("<Contents><Key>{name}</Key><Size>{}</Size>{time}</Contents>", bytes.len())
    };
    let rows: Vec<String> = objects.iter().filter(|(name, _)| name.starts_with(&prefix)).map(row).collect();
    format!("<ListBucketResult>{}</ListBucketResult>", rows.concat())
}
