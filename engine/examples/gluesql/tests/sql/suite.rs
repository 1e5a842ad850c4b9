//! GlueSQL's tests for a storage, each on a node of its own.

use gluesql_core::prelude::Glue;
use gluesql_test_suite::*;
use logdrive_gluesql::Storage;

use crate::cluster::Cluster;

struct Subject {
    glue: Glue<Storage>,
    _cluster: Cluster,
}

impl Tester<Storage> for Subject {
    fn new(name: &str) -> Subject {
        let cluster = Cluster::start(1, name);
        let mut storage = Storage::new(cluster.database(), name);
        storage.null_is_greater = true;
        Subject { glue: Glue::new(storage), _cluster: cluster }
    }

    fn get_glue(&mut self) -> &mut Glue<Storage> {
        &mut self.glue
    }
}

generate_store_tests!(test, Subject);
generate_alter_table_tests!(test, Subject);
generate_index_tests!(test, Subject);
generate_alter_table_index_tests!(test, Subject);
generate_metadata_index_tests!(test, Subject);
generate_transaction_tests!(test, Subject);
generate_transaction_alter_table_tests!(test, Subject);
generate_transaction_index_tests!(test, Subject);
