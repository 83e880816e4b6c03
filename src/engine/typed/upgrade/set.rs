//! [`DB::upgrade`], and [`MapSet`]: the builders that it takes and the handles that it returns.

use crate::base::{Error, Result};
use crate::lsm::DB;
use crate::typed::open::{MapRequest, OpenedMap};
use crate::typed::{Codec, IndexedMap, Key, Map, MapBuilder};

/// The maps of an [upgrade](DB::upgrade) in the database `D`: a [`MapBuilder`], or a tuple or `Vec` of such sets.
///
/// A tuple has up to 12 elements, and can contain other tuples. This trait is sealed.
pub trait MapSet<'a, D> {
    /// The handles of the maps, in the same arrangement.
    type Maps: 'static;

    /// Adds the maps to `requests`, and returns the function that takes them from the result in the same order.
    #[doc(hidden)]
    fn declare(self, db: &D, requests: &mut MapRequests<'a>) -> AssembleMaps<D, Self::Maps>;
}

pub(crate) type AssembleMaps<D, Maps> = Box<dyn FnOnce(&D, &mut OpenedMaps) -> Maps + Send>;

/// What an upgrade declares.
#[derive(Default)]
pub struct MapRequests<'a> {
    requests: Vec<MapRequest<'a>>,
    /// The name of a map whose builder belongs to another database.
    foreign_map: Option<String>,
}

/// The maps that an upgrade has opened.
pub struct OpenedMaps(std::vec::IntoIter<OpenedMap>);

impl<'a> MapRequests<'a> {
    pub(crate) fn push(&mut self, request: MapRequest<'a>, is_same_database: bool) {
        if !is_same_database {
            self.foreign_map = Some(request.types.name.clone());
        }
        self.requests.push(request);
    }

    pub(crate) fn open(&self, db: &DB) -> Result<OpenedMaps> {
        if let Some(name) = &self.foreign_map {
            return Err(Error::invalid_argument(format_args!(
                "the builder of map {name:?} belongs to another database"
            )));
        }
        Ok(OpenedMaps(super::open_all(db, &self.requests)?.into_iter()))
    }
}

impl OpenedMaps {
    pub(crate) fn take(&mut self) -> OpenedMap {
        self.0.next().expect("every declared map was opened")
    }
}

impl DB {
    /// Opens several maps, after migrating them and building their indexes **together**: whatever happens, either all
    /// of them are upgraded or none is. Call it on every start, because it changes nothing if they are up to date.
    ///
    /// ```
    /// # use aidb_engine as aidb;
    /// # use aidb::MapDef;
    /// # let db = aidb::DB::builder_in_memory().open()?;
    /// # db.map(MapDef::<String, u64>::new("prices"))?.put("tea", &3)?;
    /// const PRICES: MapDef<String, u64> = MapDef::new("prices").version(2);
    /// const STOCK: MapDef<String, u32> = MapDef::new("stock").version(2);
    ///
    /// let (prices, stock) = db.upgrade((
    ///     db.migrate(PRICES).from(1, |euros: u64| euros * 100),
    ///     db.migrate(STOCK).try_from(1, |count: u64| Ok(u32::try_from(count)?)),
    /// ))?;
    /// assert_eq!((prices.get("tea")?, stock.get("tea")?), (Some(300), None));
    /// # Ok::<(), aidb::Error>(())
    /// ```
    ///
    /// # Space
    /// The new rows and indexes are written beside the old ones, which are freed once the upgrade has taken effect. So
    /// it needs free space for all the maps and indexes that it builds. Data that has to be sorted needs that space
    /// twice: each index, and the rows of a step that changes the order of the keys. Sorting uses up to one memtable's
    /// worth of the memory budget. A user who skips releases also needs room for the results of the skipped `convert`
    /// and `move_from` steps, and for each version that a step [reads](super::StepOutput::old).
    ///
    /// # Errors
    /// Those of [`MapBuilder::open`]. No map has then changed, and the partial work has been deleted. The exceptions are
    /// I/O errors, corruption and a closed or poisoned engine, which can also occur just after all maps were upgraded.
    ///
    /// # Durability
    /// The upgrade survives a power loss once this returns. After an earlier crash, the next open finds all the maps
    /// upgraded or all of them unchanged.
    pub fn upgrade<'a, S: MapSet<'a, Self>>(&self, maps: S) -> Result<S::Maps> {
        let mut requests = MapRequests::default();
        let assemble = maps.declare(self, &mut requests);
        Ok(assemble(self, &mut requests.open(self)?))
    }
}

impl<'a, K: Key, V: 'static, C: Codec<V>> MapSet<'a, DB> for MapBuilder<'a, &DB, K, V, C, false> {
    type Maps = Map<K, V, C>;

    fn declare(self, db: &DB, requests: &mut MapRequests<'a>) -> AssembleMaps<DB, Self::Maps> {
        let (own_db, request) = self.into_request();
        requests.push(request, db.is_same(own_db));
        Box::new(|_, opened| opened.take().typed())
    }
}

impl<'a, K: Key, V: 'static, C: Codec<V>> MapSet<'a, DB> for MapBuilder<'a, &DB, K, V, C, true> {
    type Maps = IndexedMap<K, V, C>;

    fn declare(self, db: &DB, requests: &mut MapRequests<'a>) -> AssembleMaps<DB, Self::Maps> {
        let (own_db, request) = self.into_request();
        requests.push(request, db.is_same(own_db));
        Box::new(|_, opened| opened.take().indexed())
    }
}

impl<'a, D: 'static, S: MapSet<'a, D>> MapSet<'a, D> for Vec<S> {
    type Maps = Vec<S::Maps>;

    fn declare(self, db: &D, requests: &mut MapRequests<'a>) -> AssembleMaps<D, Self::Maps> {
        let parts = Vec::from_iter(self.into_iter().map(|set| set.declare(db, requests)));
        Box::new(|db, opened| parts.into_iter().map(|assemble| assemble(db, opened)).collect())
    }
}

// Implements the trait for a tuple and all shorter ones. Each element is given as its type and a variable.
macro_rules! tuple_sets {
    () => {};
    ($first_set:ident $first_part:ident $($set:ident $part:ident)*) => {
        tuple_sets!(@one $first_set $first_part $($set $part)*);
        tuple_sets!($($set $part)*);
    };
    (@one $($set:ident $part:ident)+) => {
        impl<'a, D: 'static, $($set: MapSet<'a, D>),+> MapSet<'a, D> for ($($set,)+) {
            type Maps = ($($set::Maps,)+);

            fn declare(self, db: &D, requests: &mut MapRequests<'a>) -> AssembleMaps<D, Self::Maps> {
                let ($($part,)+) = self;
                $(let $part = $part.declare(db, requests);)+
                Box::new(|db, opened| ($($part(db, opened),)+))
            }
        }
    };
}

tuple_sets!(S1 s1 S2 s2 S3 s3 S4 s4 S5 s5 S6 s6 S7 s7 S8 s8 S9 s9 S10 s10 S11 s11 S12 s12);
