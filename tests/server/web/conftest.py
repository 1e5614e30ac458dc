from tests.support.databases import store_backend as store_backend
