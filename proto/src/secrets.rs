//! Keeps the messages that carry secrets out of logs.

use std::fmt;

macro_rules! redact {
    ($($message:ident),*) => {$(
        redact!(@ broker $message);
        redact!(@ node $message);
    )*};
    (@ $module:ident $($message:ident),*) => {$(
        impl fmt::Debug for crate::$module::$message {
            fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                formatter.debug_struct(stringify!($message)).finish_non_exhaustive()
            }
        }
    )*};
}

redact!(CreateUserRequest, SetPasswordRequest, CreateTokenResponse, EnrollNodeRequest, EnrollNodeResponse);
redact!(AddNodeResponse, JoinNodeRequest, ImportedHash, ReadShardResponse, RestorePieceRequest);
redact!(RotatePasswordRequest);
redact!(@ peer ProposeAccessRequest, ProposeRestoreRequest, RecordEnrollmentRequest);
redact!(@ storage KeyedRecord, DecoySecret, FormerPassword, CatalogInvitation);
redact!(@ storage ScramVerifier, SaltedHash, ApiToken, CatalogInviteNode, CatalogJoinNode, CatalogNodeRecord);
