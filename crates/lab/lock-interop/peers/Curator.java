// A client that uses Curator. See tests/interop/client.rs for the commands. Arguments: server, path, TTL in seconds.

import java.util.Scanner;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.curator.retry.RetryOneTime;

public class Curator {
    public static void main(String[] args) throws Exception {
        int ttl = 1000 * Integer.parseInt(args[2]);
        var client = CuratorFrameworkFactory.newClient(args[0], ttl, ttl, new RetryOneTime(100));
        client.start();
        client.blockUntilConnected();
        var mutex = new InterProcessMutex(client, args[1]);

        System.out.println("ready");
        for (var commands = new Scanner(System.in); commands.hasNextLine();) {
            String command = commands.nextLine();
            if (command.equals("lock")) {
                mutex.acquire();
            } else {
                mutex.release();
            }
            System.out.println(command);
        }
    }
}
