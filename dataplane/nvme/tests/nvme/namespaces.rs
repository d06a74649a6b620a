//! The driver reports an unusable namespace together with the reason.

use std::time::Duration;

use ashlar_env::Instant;
use ashlar_nvme::testing::{Faults, Model};
use ashlar_nvme::{Config, Driver, IdentifyError, Layout};

#[test]
fn a_namespace_with_metadata_is_reported_as_unusable() {
    let layout = Layout::new(1, 8);
    let mut model = Model::new(1, Faults::default(), layout);
    model.add_metadata(16);
    let mut driver = Driver::new(Config::new(layout));
    let mut now = Instant(1);
    while !driver.is_ready() {
        now = now.plus(Duration::from_millis(1));
        model.advance(now);
        driver.poll(&mut model, now);
        assert_eq!(driver.ended(), None);
    }
    assert_eq!(driver.namespaces().count(), 0);
    let unusable: Vec<_> = driver.unusable_namespaces().collect();
    assert_eq!(unusable, [(1, &IdentifyError::Metadata { metadata_bytes: 16, suggested_format: Some(1) })]);
}
