// Package placement decides where the copies and the leaders of lanes should be.
//
// It owns the Layout, which the catalog keeps, and the rules that change it. It has no socket, disk or clock: Next is a
// function of the layout and of what the nodes have said, and so are the commands of operators. The leader of the
// catalog's lane calls it; the leader of each lane brings about what the layout wants.
//
// # A move
//
//	add      a learner that names the voter which it replaces          its node fetches the records
//	promote  once it is whole: it is a voter, the other one leaving    the lane's leader makes one joint change
//	settle   once the lane's log says so: the other one is dropped     its node deletes the files
//
// Each step is one entry of the catalog, so whoever leads next goes on. A step whose node is away or has come to a
// stand is taken back. A pause begins no move and holds none that has begun.
//
// # Invariants
//
//  1. A lane wants one voter or three. With two nodes the second has learners.
//  2. A copy stays in the layout until the lane's own log has let go of it. Its id is never used again.
//  3. A node fills one new copy at a time, and none above 80 % of its disk.
//  4. Copies of an absent node are made elsewhere after ReplaceAfter, and only while no other node is absent.
//  5. Next comes to rest: each step that only spreads things makes zones, copies or leaders more even.
//
// # Limits
//
// MaxNodes nodes at a time and 65,535 ever, maxLanes lanes: one for each core of each node, from the third node on.
//
// Start reading at Next.
package placement
