//! The parts of a stored pack, as a B-tree of rows. `engine/store/FORMAT.md` has the encoding.
//!
//! A link counts the parts and items below it, and knows how their first name begins. Finding an item by name or by position therefore
//! reads one page per level, and a change rewrites only those. Branches split when they are full, and go when they are empty.

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use logdrive_api::RecordWrite;
use logdrive_shard::bytes::Reader;

use super::part::Part;
use super::source::read_page;

/// A branch with more links is split.
const LINKS_MAX: usize = 64;
/// The links per branch of a new tree.
const LINKS_BUILT: usize = LINKS_MAX * 3 / 4;
/// How much of a name a link holds.
const NAME_BYTES_MAX: usize = 48;

/// The top of a stored tree, which is part of its key's row.
#[derive(Clone)]
pub(crate) struct Root {
    /// The packed size of the items.
    pub(crate) bytes: u64,
    /// All ids that the tree has used.
    pub(crate) ids: Range<u64>,
    /// The levels of branches below it.
    pub(crate) height: u8,
    pub(crate) links: Vec<u8>,
}

#[derive(Clone, Debug)]
pub(super) struct Pages {
    location: Location,
    root: Vec<Link>,
    ids: Range<u64>,
    /// The ids of the pages that were removed.
    removed: Vec<u64>,
}

/// What it takes to read a tree's pages.
#[derive(Clone, Debug)]
struct Location {
    /// A page's key is this and its id.
    prefix: Vec<u8>,
    name_bytes_min: usize,
}

#[derive(Clone, Debug)]
struct Link {
    /// 0 until the page is stored.
    id: u64,
    /// 0 if the page is a part.
    height: u8,
    is_changed: bool,
    parts: usize,
    items: usize,
    name: Box<[u8]>,
    page: OnceLock<Arc<Page>>,
}

#[derive(Clone, Debug)]
enum Page {
    Part(Part),
    Branch(Vec<Link>),
}

impl Root {
    /// The ids of all pages, if there are no branches that would have to be read for that.
    pub(crate) fn all_pages(&self) -> Option<Vec<u64>> {
        let links = decode_links(&self.links, 0).filter(|_| self.height == 0)?;
        Some(links.iter().map(|link| link.id).collect())
    }
}

impl Pages {
    /// The tree and the number of its items, with no page read yet. `None` if the root is invalid.
    pub(super) fn open(root: &Root, prefix: Vec<u8>, name_bytes_min: usize) -> Option<(Pages, usize)> {
        let links = decode_links(&root.links, root.height)?;
        let (items, location) = (items_of(&links), Location { prefix, name_bytes_min });
        Some((Pages { location, root: links, ids: root.ids.clone(), removed: Vec::new() }, items))
    }

    /// A new tree whose ids begin at `first_id`.
    pub(super) fn build<'a>(parts: impl Iterator<Item = &'a Part>, first_id: u64) -> Pages {
        let mut root: Vec<_> = parts.map(|part| Link::new(Page::Part(part.clone()))).collect();
        while root.len() > LINKS_MAX {
            let branch = |links: &[Link]| Link::new(Page::Branch(links.to_vec()));
            root = root.chunks(LINKS_BUILT).map(branch).collect();
        }
        // All its pages are in memory, so none is ever read.
        let location = Location { prefix: Vec::new(), name_bytes_min: 0 };
        Pages { location, root, ids: first_id..first_id, removed: Vec::new() }
    }

    /// Passes `stage` the rows that have changed. `bytes` is the packed size of the items.
    pub(super) fn store(&self, prefix: &[u8], bytes: u64, stage: &mut dyn FnMut(RecordWrite)) -> Root {
        let stored = self.removed.iter().filter(|id| **id != 0);
        stored.for_each(|id| stage((page_key(prefix, *id), None)));
        let mut ids = self.ids.clone();
        let links = store_links(&self.root, prefix, &mut ids.end, stage);
        Root { bytes, ids, height: self.root.first().map_or(0, |link| link.height), links }
    }

    /// The keys of the stored pages, and a walk through the parts.
    pub(super) fn walk(&self) -> (Range<Vec<u8>>, Walk) {
        let key = |id| page_key(&self.location.prefix, id);
        let links = self.root.iter().rev().cloned().collect();
        (key(self.ids.start)..key(self.ids.end), Walk { location: self.location.clone(), links })
    }

    pub(super) fn len(&self) -> usize {
        parts_of(&self.root)
    }

    pub(super) fn get(&self, mut index: usize) -> Option<&Part> {
        let mut links = &self.root;
        loop {
            let at = find(links, &mut index, |link| link.parts);
            match links.get(at).filter(|link| index < link.parts)?.page(&self.location) {
                Page::Part(part) => return Some(part),
                Page::Branch(below) => links = below,
            }
        }
    }

    pub(super) fn partition_point(&self, is_before: &dyn Fn(&[u8]) -> bool) -> usize {
        let (mut links, mut before) = (&self.root, 0);
        loop {
            let count = links.partition_point(|link| link.starts_before(is_before, &self.location));
            match count.checked_sub(1).and_then(|last| links[last].branch(&self.location)) {
                Some(below) => (links, before) = (below, before + parts_of(&links[..count - 1])),
                None => return before + parts_of(&links[..count]),
            }
        }
    }

    pub(super) fn items_before(&self, index: usize) -> usize {
        self.convert(index, |link| link.parts, items_of).0
    }

    pub(super) fn locate(&self, position: usize) -> (usize, usize) {
        self.convert(position, |link| link.items, parts_of)
    }

    /// Finds the part at an offset by one measure. Returns what precedes it by another, and the rest of the offset.
    fn convert(&self, mut offset: usize, by: fn(&Link) -> usize, to: fn(&[Link]) -> usize) -> (usize, usize) {
        let (mut links, mut before) = (&self.root, 0);
        loop {
            let at = find(links, &mut offset, by);
            before += to(&links[..at]);
            match links.get(at).and_then(|link| link.branch(&self.location)) {
                Some(below) => links = below,
                None => return (before, offset),
            }
        }
    }

    pub(super) fn update<R>(&mut self, index: usize, change: impl FnOnce(&mut Part) -> R) -> R {
        let (mut change, mut result) = (Some(change), None);
        self.edit(index, &mut |links, at, location, _| {
            if let Page::Part(part) = links[at].page_mut(location) {
                result = change.take().map(|change| change(part));
            }
            links[at].recount();
        });
        result.expect("the lowest links lead to parts")
    }

    pub(super) fn insert(&mut self, index: usize, part: Part) {
        let mut link = Some(Link::new(Page::Part(part)));
        self.edit(index, &mut |links, at, _, _| drop(links.splice(at..at, link.take())));
    }

    pub(super) fn remove(&mut self, index: usize) {
        self.edit(index, &mut |links, at, _, removed| removed.push(links.remove(at).id));
    }

    /// Passes `change` the lowest branch above a part and the part's place in it, and then repairs the tree.
    fn edit(&mut self, index: usize, change: &mut Edit<'_>) {
        edit_below(&mut self.root, index, &self.location, &mut self.removed, change);
        if self.root.len() > LINKS_MAX {
            let behind = self.root.split_off(LINKS_MAX / 2);
            let halves = [std::mem::take(&mut self.root), behind];
            self.root.extend(halves.map(|half| Link::new(Page::Branch(half))));
        }
        while let [only] = &self.root[..]
            && let Some(below) = only.branch(&self.location)
        {
            self.removed.push(only.id);
            self.root = below.clone();
        }
    }
}

/// The pieces of a stored pack. Unlike the pack, it keeps no page that it has passed.
pub(crate) struct Walk {
    location: Location,
    /// What is left, last first.
    links: Vec<Link>,
}

impl Iterator for Walk {
    type Item = Arc<Vec<u8>>;

    fn next(&mut self) -> Option<Arc<Vec<u8>>> {
        loop {
            match self.links.pop()?.page(&self.location) {
                Page::Part(part) => return Some(Arc::clone(&part.items)),
                Page::Branch(below) => self.links.extend(below.iter().rev().cloned()),
            }
        }
    }
}

type Edit<'a> = dyn FnMut(&mut Vec<Link>, usize, &Location, &mut Vec<u64>) + 'a;

fn edit_below(
    links: &mut Vec<Link>,
    mut index: usize,
    location: &Location,
    removed: &mut Vec<u64>,
    change: &mut Edit<'_>,
) {
    if links.first().is_none_or(|link| link.height == 0) {
        return change(links, index, location, removed);
    }
    let at = find(links, &mut index, |link| link.parts);
    let Page::Branch(below) = links[at].page_mut(location) else { unreachable!("it has a height") };
    edit_below(below, index, location, removed, change);
    if below.is_empty() {
        return removed.push(links.remove(at).id);
    }
    if below.len() > LINKS_MAX {
        let behind = below.split_off(LINKS_MAX / 2);
        links.insert(at + 1, Link::new(Page::Branch(behind)));
    }
    links[at].recount();
}

/// The link that covers `offset`, or else the last. Makes the offset relative to it.
fn find(links: &[Link], offset: &mut usize, size: fn(&Link) -> usize) -> usize {
    let mut at = 0;
    while at + 1 < links.len() && *offset >= size(&links[at]) {
        *offset -= size(&links[at]);
        at += 1;
    }
    at
}

fn parts_of(links: &[Link]) -> usize {
    links.iter().map(|link| link.parts).sum()
}

fn items_of(links: &[Link]) -> usize {
    links.iter().map(|link| link.items).sum()
}

impl Link {
    fn new(page: Page) -> Link {
        let (name, page) = (Box::default(), OnceLock::from(Arc::new(page)));
        let mut link = Link { id: 0, height: 0, is_changed: true, parts: 0, items: 0, name, page };
        link.recount();
        link
    }

    /// Describes the page again after it has changed.
    fn recount(&mut self) {
        let name = match self.page.get().map(Arc::as_ref) {
            Some(Page::Part(part)) => {
                (self.parts, self.items) = (1, part.count as usize);
                part.first_name()
            }
            Some(Page::Branch(links)) => {
                (self.parts, self.items) = (parts_of(links), items_of(links));
                self.height = links[0].height + 1;
                &links[0].name
            }
            None => return,
        };
        self.name = name[..name.len().min(NAME_BYTES_MAX)].into();
    }

    fn page(&self, location: &Location) -> &Page {
        let decode = |row: Vec<u8>| {
            let (page, counts) = match self.height.checked_sub(1) {
                None => {
                    let part = Part::checked(row, location.name_bytes_min)?;
                    let counts = (1, part.count as usize);
                    (Page::Part(part), counts)
                }
                Some(height) => {
                    let links = decode_links(&row, height)?;
                    let counts = (parts_of(&links), items_of(&links));
                    (Page::Branch(links), counts)
                }
            };
            (counts == (self.parts, self.items)).then(|| Arc::new(page))
        };
        self.page.get_or_init(|| read_page(&page_key(&location.prefix, self.id), decode))
    }

    fn page_mut(&mut self, location: &Location) -> &mut Page {
        self.page(location);
        self.is_changed = true;
        Arc::make_mut(self.page.get_mut().expect("it has just been read"))
    }

    /// The links below it. Reads nothing if it leads to a part.
    fn branch(&self, location: &Location) -> Option<&Vec<Link>> {
        match (self.height > 0).then(|| self.page(location))? {
            Page::Branch(links) => Some(links),
            Page::Part(_) => None,
        }
    }

    /// Whether its first name satisfies `is_before`. Reads pages only if the start of the name does not decide.
    fn starts_before(&self, is_before: &dyn Fn(&[u8]) -> bool, location: &Location) -> bool {
        let may_be = is_before(&self.name);
        let Some(mut above) = self.name.first_chunk::<NAME_BYTES_MAX>().copied().filter(|_| may_be) else {
            return may_be;
        };
        if std::mem::replace(&mut above[NAME_BYTES_MAX - 1], u8::MAX) < u8::MAX && is_before(&above) {
            return true;
        }
        match self.page(location) {
            Page::Part(part) => is_before(part.first_name()),
            Page::Branch(links) => links[0].starts_before(is_before, location),
        }
    }
}

pub(crate) fn page_key(prefix: &[u8], id: u64) -> Vec<u8> {
    [prefix, &id.to_be_bytes()].concat()
}

/// Stages the changed pages below these links, and returns the links encoded.
fn store_links(
    links: &[Link],
    prefix: &[u8],
    next_id: &mut u64,
    stage: &mut dyn FnMut(RecordWrite),
) -> Vec<u8> {
    let mut row = Vec::new();
    for link in links {
        let id = if link.id == 0 { std::mem::replace(next_id, *next_id + 1) } else { link.id };
        if let Some(page) = link.page.get().filter(|_| link.is_changed) {
            let bytes = match page.as_ref() {
                Page::Part(part) => part.items.to_vec(),
                Page::Branch(below) => store_links(below, prefix, next_id, stage),
            };
            stage((page_key(prefix, id), Some(bytes)));
        }
        row.extend(id.to_be_bytes());
        // A pack has at most 4 GiB, and an item at least two bytes.
        row.extend([link.parts, link.items].into_iter().flat_map(|count| (count as u32).to_be_bytes()));
        row.push(link.name.len() as u8);
        row.extend_from_slice(&link.name);
    }
    row
}

fn decode_links(row: &[u8], height: u8) -> Option<Vec<Link>> {
    let mut links = Vec::with_capacity(LINKS_MAX + 1);
    let mut row = Reader::new(row);
    while links.is_empty() || row.left() > 0 {
        let id = u64::from_be_bytes(row.array()?);
        let [parts, items] = row.numbers(|count| u32::from_be_bytes(count) as usize)?;
        let name = row.u8().and_then(|len| row.bytes(len.into()))?.into();
        links.push(Link { id, height, is_changed: false, parts, items, name, page: OnceLock::new() });
    }
    Some(links)
}
