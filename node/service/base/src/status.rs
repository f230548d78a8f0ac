//! The one place where errors become gRPC statuses. The orphan rule keeps it out of the gRPC listener.

use skein_proto::REASON_TRAILER;
use tonic::{Code, Status, metadata::MetadataValue};

use crate::Error;

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        let mut status = Self::new(Code::from_i32(error.kind() as i32), error.message());
        if let Some(reason) = error.reason_code() {
            status.metadata_mut().insert(REASON_TRAILER, MetadataValue::from_static(reason.as_str_name()));
        }
        status
    }
}

#[cfg(test)]
mod tests {
    use skein_proto::schema::node::Reason;

    use super::*;
    use crate::ErrorKind;

    #[test]
    fn each_kind_is_the_status_code_of_its_name() {
        for kind in (0..=16).filter_map(ErrorKind::from_code) {
            let status = Status::from(Error::new(kind, Reason::Busy, "why"));
            assert_eq!(format!("{:?}", status.code()), format!("{kind:?}"));
            assert_eq!(
                (status.metadata().get(REASON_TRAILER).unwrap().as_bytes(), status.message()),
                (&b"BUSY"[..], "why")
            );
        }
    }
}
