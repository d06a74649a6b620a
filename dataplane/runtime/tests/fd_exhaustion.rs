//! File descriptor exhaustion. Runs in its own process, because it uses up all descriptors.

use std::fs::File;
use std::net::TcpStream as StdStream;
use std::time::Duration;

use ashlar_env::net::NetError;
use ashlar_env::{Clock, Listener, Net};
use ashlar_runtime::{Runtime, RuntimeConfig};
use rustix::process::{Resource, Rlimit, setrlimit};

#[test]
fn without_descriptors_connections_wait_and_are_accepted_later() {
    setrlimit(Resource::Nofile, Rlimit { current: Some(128), maximum: Some(128) }).unwrap();
    let runtime =
        Runtime::<()>::start(RuntimeConfig { buffer_bytes: 0, ..RuntimeConfig::default() }).unwrap();
    let reply = runtime.reactors()[0].call(|env, _| async move {
        let listener = env.listen("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = listener.local_addr();
        let peer = StdStream::connect(address).unwrap();
        let taken: Vec<File> = std::iter::from_fn(|| File::open("/dev/null").ok()).collect();
        let result = listener.accept().await.map(drop);
        assert!(matches!(result, Err(NetError::Exhausted(_))), "{result:?}");
        let result = env.connect(address).await.map(drop);
        assert!(matches!(result, Err(NetError::Exhausted(_))), "{result:?}");
        let result = env.listen("127.0.0.1:0".parse().unwrap()).map(drop);
        assert!(matches!(result, Err(NetError::Exhausted(_))), "{result:?}");
        drop(taken);
        env.sleep_until(env.now().plus(Duration::from_millis(1))).await;
        let (accepted, from) = listener.accept().await.unwrap();
        assert_eq!(from, peer.local_addr().unwrap());
        env.adopt(accepted).map(drop)
    });
    assert_eq!(reply.wait(), Ok(Ok(())));
}
