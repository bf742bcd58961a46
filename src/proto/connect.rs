//! Adds `connect` to the generated clients, using the transport of `tonic`.

use tonic::codegen::StdError;
use tonic::transport::{Channel, Endpoint, Error};

macro_rules! clients {
    ($($($part:ident)::+;)*) => {$(
        impl crate::$($part)::+<Channel> {
            /// Attempt to create a new client by connecting to a given endpoint.
            pub async fn connect<D>(dst: D) -> Result<Self, Error>
            where
                D: TryInto<Endpoint>,
                D::Error: Into<StdError>,
            {
                let conn = Endpoint::new(dst)?.connect().await?;
                Ok(Self::new(conn))
            }
        }
    )*};
}

clients! {
    etcdserverpb::auth_client::AuthClient;
    etcdserverpb::cluster_client::ClusterClient;
    etcdserverpb::kv_client::KvClient;
    etcdserverpb::lease_client::LeaseClient;
    etcdserverpb::maintenance_client::MaintenanceClient;
    etcdserverpb::watch_client::WatchClient;
    health::health_client::HealthClient;
    quoratepb::admin_client::AdminClient;
    quoratepb::inspect_client::InspectClient;
    v3electionpb::election_client::ElectionClient;
    v3lockpb::lock_client::LockClient;
}
